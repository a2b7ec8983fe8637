//! `access.forward_auth`: asks another service about each request, as Traefik's ForwardAuth and nginx's
//! `auth_request` do. 2xx admits the request, 3xx and 4xx are the client's answer, and anything else is a failure.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    path::PathBuf,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use fleet_client::admit::ranking::field;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use network::fetch::{self, Authorities};
use reqwest::Url;
use tokio::time::{Instant, timeout};

use crate::{
    config::external::{External, FileValue},
    request::{
        agent_error::{AgentError, OURS},
        body::Body,
        client_request::ClientRequest,
        context::Context,
        field_lists::strip_hop_by_hop,
        filter::{Notes, Stop, redirect, respond::own_answer},
        headers::{self, FORWARDED_HOST},
    },
};

/// Largest body of a refusal that is passed on; a larger one is left out.
const MAX_BODY_BYTES: usize = 256 << 10;

/// Least time between two warnings of one route and core.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// Marks our question, so that it ends if its URL leads back to a route with `forward_auth`.
const QUESTION: HeaderName = HeaderName::from_static("x-rampmeter-forward-auth");

const REASON: HeaderValue = HeaderValue::from_static("reason=forward_auth");

/// Fields about the request's body or its resource, which mean nothing for the question.
static LEFT_OUT: [HeaderName; 10] = [
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::HOST,
    header::IF_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_NONE_MATCH,
    header::IF_UNMODIFIED_SINCE,
    header::RANGE,
    header::TE,
    header::TRANSFER_ENCODING,
];

/// One core's clients, by whether they speak TLS and by their `ca_file`.
pub(in crate::request::filter) type AuthClients = HashMap<(bool, Option<PathBuf>), Rc<AuthClient>>;

/// A client with its connections, made when it is first used and again when its authorities change.
#[derive(Debug)]
pub(in crate::request::filter) struct AuthClient {
    /// `None`: for plain text.
    authorities: Option<Arc<FileValue<Authorities>>>,
    made: RefCell<Option<(Option<Arc<Authorities>>, reqwest::Client)>>,
}

impl AuthClient {
    fn get(&self) -> Result<reqwest::Client, String> {
        let unread = || "its ca_file cannot be read".to_owned();
        let trusted = self
            .authorities
            .as_ref()
            .map(|file| file.get().ok_or_else(unread))
            .transpose()?;
        let address = |of: &Option<Arc<Authorities>>| of.as_ref().map(Arc::as_ptr);
        let mut made = self.made.borrow_mut();
        if let Some((_, client)) = made
            .as_ref()
            .filter(|(used, _)| address(used) == address(&trusted))
        {
            return Ok(client.clone());
        }
        let client = fetch::direct(trusted.as_deref().unwrap_or(&Authorities::NONE))?;
        Ok(made.insert((trusted, client)).1.clone())
    }
}

#[derive(Debug)]
pub(super) struct ForwardAuth {
    settings: fleet_config::ForwardAuth,
    url: Option<Url>,
    copied: Vec<HeaderName>,
    client: Rc<AuthClient>,
    warned: Cell<Option<Instant>>,
}

struct Reply {
    status: StatusCode,
    headers: HeaderMap,
    /// `None`: too large.
    body: Option<Bytes>,
}

impl ForwardAuth {
    pub(super) fn new(
        settings: &fleet_config::ForwardAuth,
        external: &External,
        clients: &mut AuthClients,
    ) -> Self {
        let authorities = external.authorities(settings);
        let client = clients.entry((authorities.is_some(), settings.ca_file.clone()));
        let made = RefCell::default();
        Self {
            url: Url::parse(&settings.url).ok(),
            copied: settings
                .copy_headers
                .iter()
                .filter_map(|name| field(name))
                .collect(),
            client: client
                .or_insert_with(|| Rc::new(AuthClient { authorities, made }))
                .clone(),
            warned: Cell::new(None),
            settings: settings.clone(),
        }
    }

    pub(super) async fn check(
        &self,
        context: &Context,
        asked: &mut ClientRequest,
        notes: &mut Notes,
    ) -> Result<(), Stop> {
        if asked.parts.headers.contains_key(QUESTION) {
            return Err(AgentError::Loop.into());
        }
        let (question, url) = question(context, asked).ok_or(AgentError::Internal)?;
        let reply = timeout(self.settings.timeout, self.ask(question)).await;
        let reply = reply.unwrap_or_else(|_| Err("it does not answer in time".to_owned()));
        for name in &self.copied {
            asked.parts.headers.remove(name);
        }
        let reply = match reply {
            Ok(reply) if reply.status.is_success() => reply,
            Ok(reply) => return Err(self.refuse(reply, asked, &url)),
            Err(why) => return self.fail(context, &why),
        };
        for name in &self.copied {
            for value in reply.headers.get_all(name) {
                asked.parts.headers.append(name, value.clone());
            }
        }
        // A session that was renewed.
        for cookie in reply.headers.get_all(header::SET_COOKIE) {
            notes
                .more()
                .fields
                .push((header::SET_COOKIE, cookie.clone()));
        }
        Ok(())
    }

    async fn ask(&self, question: HeaderMap) -> Result<Reply, String> {
        let (client, url) = (
            self.client.get()?,
            self.url.as_ref().ok_or("its url is not valid")?,
        );
        let send = |fields| client.get(url.clone()).headers(fields).send();
        let mut response = match send(question.clone()).await {
            // It may have closed an idle connection just now.
            Err(error) if !error.is_connect() => send(question).await,
            sent => sent,
        }
        .map_err(fetch::causes)?;
        let status = response.status();
        if !(200..500).contains(&status.as_u16()) {
            return Err(format!("it answers {status}"));
        }
        let (headers, mut body) = (std::mem::take(response.headers_mut()), BytesMut::new());
        while body.len() <= MAX_BODY_BYTES
            && let Some(chunk) = response.chunk().await.map_err(fetch::causes)?
        {
            body.extend_from_slice(&chunk);
        }
        let body = (body.len() <= MAX_BODY_BYTES).then(|| body.freeze());
        Ok(Reply {
            status,
            headers,
            body,
        })
    }

    /// The client's answer. `url`: the one that it asked for.
    fn refuse(&self, mut reply: Reply, asked: &ClientRequest, url: &str) -> Stop {
        if asked.grpc {
            return Stop::Refuse(match reply.status {
                StatusCode::FORBIDDEN => AgentError::Forbidden,
                _ => AgentError::Unauthenticated("the authenticating service refuses the call"),
            });
        }
        let is_page = matches!(asked.parts.method, Method::GET | Method::HEAD);
        let login = self.settings.login_url.as_ref();
        if let Some(login) = login.filter(|_| is_page && reply.status == StatusCode::UNAUTHORIZED) {
            let back: String = form_urlencoded::byte_serialize(url.as_bytes()).collect();
            let joint = if login.contains('?') { '&' } else { '?' };
            return redirect::answer(302, format!("{login}{joint}rd={back}"), REASON);
        }
        strip_hop_by_hop(&mut reply.headers);
        reply.headers.remove(header::CONTENT_LENGTH);
        reply.headers.insert(OURS, REASON);
        let mut response = own_answer(reply.status, REASON);
        match reply.body.filter(|body| !body.is_empty()) {
            Some(body) => *response.body_mut() = Body::Full(body),
            None => drop(reply.headers.remove(header::CONTENT_ENCODING)),
        }
        *response.headers_mut() = reply.headers;
        Stop::Answer(response)
    }

    fn fail(&self, context: &Context, why: &str) -> Result<(), Stop> {
        let fail_open = self.settings.fail_open;
        if self
            .warned
            .get()
            .is_none_or(|at| at.elapsed() >= WARN_EVERY)
        {
            self.warned.set(Some(Instant::now()));
            let (service, host) = (
                &context.service().name,
                self.url.as_ref().and_then(Url::host_str),
            );
            tracing::warn!(%service, host, fail_open, "forward_auth fails: {why}");
        }
        match fail_open {
            true => Ok(()),
            false => Err(AgentError::AuthUnavailable.into()),
        }
    }
}

/// The fields of the question, and the URL that the client asked for, with the path as it was routed.
fn question(context: &Context, asked: &ClientRequest) -> Option<(HeaderMap, String)> {
    let (client, parts) = (&context.client, &asked.parts);
    let target = match parts.uri.query() {
        Some(query) => format!("{}?{query}", asked.path()),
        None => asked.path().to_owned(),
    };
    let url = format!(
        "{}://{}{target}",
        client.scheme_of(&parts.headers),
        asked.authority()
    );
    let (mut fields, host) = (
        parts.headers.clone(),
        HeaderValue::from_str(asked.authority()).ok()?,
    );
    headers::prepare_request(&mut fields, client, &host);
    headers::join_cookies(&mut fields);
    for name in &LEFT_OUT {
        fields.remove(name);
    }
    fields.insert(FORWARDED_HOST, host);
    let ours = [
        ("x-forwarded-method", parts.method.as_str()),
        ("x-forwarded-uri", &target),
        ("x-original-method", parts.method.as_str()),
        ("x-original-uri", &target),
        ("x-original-url", &url),
    ];
    let names = ours.map(|(name, _)| HeaderName::from_static(name));
    crate::request::header_aliases::strip_aliases(&mut fields, names.iter());
    for (name, (_, value)) in names.into_iter().zip(ours) {
        fields.insert(name, HeaderValue::from_str(value).ok()?);
    }
    fields.insert(QUESTION, HeaderValue::from_static("1"));
    Some((fields, url))
}
