//! Who may read the admin port.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::{Duration, SystemTime},
};

use http::{HeaderMap, header::AUTHORIZATION};
use identity::{Claims, Holder, PersonToken, Use};
use rampmeter_api::v1::{GetCallerRequest, identity_service_client::IdentityServiceClient};
use rustls::pki_types::CertificateDer;
use tokio::time::{Instant, timeout};
use tonic::{Code, Request, transport::Channel};

use super::Credentials;

/// How long the control plane's answer about a token is used.
const ASK_EVERY: Duration = Duration::from_secs(10);

/// How long a page waits for that answer.
const ASK_WITHIN: Duration = Duration::from_secs(1);

/// Most answers that are kept. Only tokens that the authority has signed get one.
const MAX_ANSWERS: usize = 1000;

/// What the admin port asks of callers.
#[derive(Default)]
pub struct AdminGuard {
    /// Other machines need a token or a certificate.
    requires_login: bool,
    /// This machine does, too.
    pub requires_tls: bool,
    /// Everybody may read the metrics.
    pub has_public_metrics: bool,
    revocations: Mutex<Revocations>,
}

#[derive(Default)]
struct Revocations {
    control_plane: Weak<Channel>,
    /// By a token's id: when the control plane was asked, and its last answer.
    answers: HashMap<String, (Instant, Result<(), String>)>,
}

impl AdminGuard {
    pub(super) fn new(requires_login: bool) -> Self {
        Self {
            requires_login,
            ..Self::default()
        }
    }

    /// Asks about tokens over this connection, until the result is dropped.
    pub(super) fn ask_over(&self, channel: Channel) -> Arc<Channel> {
        let channel = Arc::new(channel);
        self.revocations().control_plane = Arc::downgrade(&channel);
        channel
    }

    fn revocations(&self) -> MutexGuard<'_, Revocations> {
        self.revocations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Without a control plane its last answer holds, as metrics matter most in an outage.
    async fn check_revoked(&self, id: String, token: &str) -> Result<(), String> {
        let last = match self.revocations().answers.get(&id).cloned() {
            Some((at, answer)) if at.elapsed() < ASK_EVERY => return answer,
            last => last.map_or(Ok(()), |(_, answer)| answer),
        };
        let answer = self.ask(token).await.unwrap_or(last);
        let answers = &mut self.revocations().answers;
        if answers.len() >= MAX_ANSWERS {
            answers.clear();
        }
        answers.insert(id, (Instant::now(), answer.clone()));
        answer
    }

    async fn ask(&self, token: &str) -> Option<Result<(), String>> {
        let channel = self.revocations().control_plane.upgrade()?;
        let mut client = IdentityServiceClient::new(Channel::clone(&channel));
        let mut request = Request::new(GetCallerRequest {});
        request
            .metadata_mut()
            .insert("authorization", format!("Bearer {token}").parse().ok()?);
        match timeout(ASK_WITHIN, client.get_caller(request)).await.ok()? {
            Ok(_) => Some(Ok(())),
            Err(status) => {
                (status.code() == Code::Unauthenticated).then(|| Err(status.message().to_owned()))
            }
        }
    }
}

impl Credentials {
    /// Whether a page of the admin port may be read. `tls` has the caller's certificates, if any;
    /// `None`: plain text.
    ///
    /// # Errors
    /// It may not, with what would help.
    pub async fn authorise_page(
        &self,
        path: &str,
        headers: &HeaderMap,
        from: IpAddr,
        tls: Option<&[CertificateDer<'_>]>,
    ) -> Result<(), String> {
        let guard = &self.admin;
        let is_local =
            tls.is_none() && network::is_this_machine(from) && !network::is_forwarded(headers);
        let is_open = match path {
            "/healthz" | "/readyz" => true,
            "/metrics" | "/metrics/all" if guard.has_public_metrics => true,
            _ => !guard.requires_tls && (is_local || !guard.requires_login),
        };
        if is_open {
            return Ok(());
        }
        let now = SystemTime::now();
        let token = headers
            .get(AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.split_once(' '));
        match (tls, token.map(|(_, token)| token.trim())) {
            (Some(_), Some(token)) => {
                let checked = PersonToken::check(token, &self.files()?.roots, now);
                guard
                    .check_revoked(checked.map_err(|why| why.to_string())?.id, token)
                    .await
            }
            (Some(chain @ [_, ..]), None) => {
                let files = self.files()?;
                let checked = files.roots.check(chain, Use::Client, now);
                match checked.map_err(|why| why.to_string())?.holder {
                    Holder::Person { .. } => Ok(()),
                    own if own == files.certificate.holder => Ok(()),
                    other => Err(format!("{} may not read this", other.in_words())),
                }
            }
            _ => {
                let why = "a token is needed, over https://, as \"Authorization: Bearer TOKEN\": make \
                           one with rampctl token create --role viewer";
                Err(why.to_owned())
            }
        }
    }
}
