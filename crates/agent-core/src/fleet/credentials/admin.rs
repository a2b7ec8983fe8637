//! Verifies the tokens and certificates that clients present at the agent's admin port.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};

use http::{HeaderMap, header::AUTHORIZATION};
use identity::{Claims, Holder, PersonToken, Use};
use parking_lot::Mutex;
use rampmeter_api::v1::{GetCallerRequest, identity_service_client::IdentityServiceClient};
use rustls::pki_types::CertificateDer;
use tokio::time::{Instant, timeout};
use tonic::{Code, Request, transport::Channel};

use super::Credentials;

/// How long the agent caches the control plane's response on whether an access token has been
/// revoked.
const ASK_EVERY: Duration = Duration::from_secs(10);

/// How long an admin request waits for the control plane to check a token.
const ASK_WITHIN: Duration = Duration::from_secs(1);

/// The maximum number of access tokens whose revocation status is cached. Only tokens signed by the
/// fleet's CA are checked and cached.
const MAX_CACHED_TOKENS: usize = 1000;

/// Knows which access tokens have been revoked.
#[derive(Default)]
pub(crate) struct AdminGuard {
    revocations: Mutex<Revocations>,
}

#[derive(Default)]
struct Revocations {
    control_plane: Weak<Channel>,
    /// The time and result of the last revocation check, by token ID.
    answers: HashMap<String, (Instant, Result<(), String>)>,
}

impl AdminGuard {
    /// Uses `channel` to ask the control plane whether access tokens have been revoked, for as long
    /// as the caller keeps the returned `Arc`.
    pub(super) fn ask_over(&self, channel: Channel) -> Arc<Channel> {
        let channel = Arc::new(channel);
        self.revocations.lock().control_plane = Arc::downgrade(&channel);
        channel
    }

    /// Asks the control plane whether an access token has been revoked, and fails if it has. If the
    /// control plane is unreachable, the previous result is reused, because operators need the
    /// admin port's metrics most during an outage.
    async fn check_revoked(&self, id: String, token: &str) -> Result<(), String> {
        let last = match self.revocations.lock().answers.get(&id).cloned() {
            Some((at, answer)) if at.elapsed() < ASK_EVERY => return answer,
            last => last.map_or(Ok(()), |(_, answer)| answer),
        };
        let answer = self.ask(token).await.unwrap_or(last);
        let answers = &mut self.revocations.lock().answers;
        if answers.len() >= MAX_CACHED_TOKENS {
            answers.clear();
        }
        answers.insert(id, (Instant::now(), answer.clone()));
        answer
    }

    async fn ask(&self, token: &str) -> Option<Result<(), String>> {
        let channel = self.revocations.lock().control_plane.upgrade()?;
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
    /// Checks the token or certificate of a client of the admin port. `tls` holds the client's
    /// certificates, if any, and is `None` for a plaintext connection.
    ///
    /// # Errors
    /// Fails if access is denied, with a message that says how to get access.
    pub async fn authenticate(
        &self,
        headers: &HeaderMap,
        tls: Option<&[CertificateDer<'_>]>,
    ) -> Result<(), String> {
        let now = SystemTime::now();
        let token = headers
            .get(AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.split_once(' '));
        match (tls, token.map(|(_, token)| token.trim())) {
            (Some(_), Some(token)) => {
                let checked = PersonToken::check(token, &self.files()?.roots, now);
                self.admin
                    .check_revoked(checked.map_err(|why| why.to_string())?.id, token)
                    .await
            }
            (Some(chain @ [_, ..]), None) => {
                let files = self.files()?;
                let checked = files.roots.check(chain, Use::Client, now);
                match checked.map_err(|why| why.to_string())?.holder {
                    Holder::Person { .. } => Ok(()),
                    own if own == files.certificate.holder => Ok(()),
                    other => Err(format!(
                        "{} is not allowed to read this page",
                        other.in_words()
                    )),
                }
            }
            _ => {
                let why = "a token is needed: send it over https:// as \"Authorization: Bearer \
                     TOKEN\"; create one with rampctl token create --role viewer";
                Err(why.to_owned())
            }
        }
    }
}
