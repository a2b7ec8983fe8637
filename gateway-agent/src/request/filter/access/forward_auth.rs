//! Implements `access.forward_auth`, which asks an auth service about each request, like Traefik's
//! ForwardAuth and nginx's `auth_request`. A 2xx response admits the request. A 3xx or 4xx response
//! is returned to the client, and any other counts as a failure of the auth service.

use std::{cell::Cell, rc::Rc, time::Duration};

use agent_core::admit::ranking::field;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use reqwest::Url;
use tokio::time::{Instant, timeout};

use crate::{
    backend::auth_pool::{AskError, AuthPool, AuthPools, Reply},
    config::external::External,
    request::{
        agent_error::{AgentError, OURS},
        body::Body,
        client_request::ClientRequest,
        context::Context,
        field_lists::strip_hop_by_hop,
        filter::{Notes, Stop, redirect, respond::own_answer},
        headers::{self, FORWARDED_FOR, FORWARDED_HOST},
    },
};

/// The minimum interval between logged warnings that the auth service is failing, for each route on
/// each core.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// The header that marks the agent's own requests to the auth service. If the auth URL leads back
/// to a route with `forward_auth`, this header lets the agent detect the loop.
const QUESTION: HeaderName = HeaderName::from_static("x-rampmeter-forward-auth");

const REASON: HeaderValue = HeaderValue::from_static("reason=forward_auth");

/// The headers that are not sent to the auth service, because they apply only to the original
/// request's connection, body or resource.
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

#[derive(Debug)]
pub(super) struct ForwardAuth {
    settings: fleet_config::ForwardAuth,
    /// The auth service's connection pool, and the path and query to request. `None` if its URL is
    /// invalid.
    service: Option<(Rc<AuthPool>, Uri)>,
    copied: Vec<HeaderName>,
    /// Whether the latest request to the auth service failed. The `fail_open` setting lets requests
    /// through unchecked only while this is true.
    fails: Cell<bool>,
    warned: Cell<Option<Instant>>,
}

impl ForwardAuth {
    pub(super) fn new(
        settings: &fleet_config::ForwardAuth,
        external: &External,
        pools: &mut AuthPools,
    ) -> Self {
        let service = Url::parse(&settings.url).ok().and_then(|url| {
            let target = url
                .as_str()
                .parse::<Uri>()
                .ok()?
                .into_parts()
                .path_and_query?;
            Some((
                pools.get(&url, external.authorities(settings))?,
                target.into(),
            ))
        });
        Self {
            service,
            copied: settings
                .copy_headers
                .iter()
                .filter_map(|name| field(name))
                .collect(),
            fails: Cell::new(false),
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
        let reply = self.ask(question).await;
        for name in &self.copied {
            asked.parts.headers.remove(name);
        }
        let reply = match reply {
            Ok(reply) if reply.status.is_success() => reply,
            Ok(reply) => return Err(self.refuse(reply, asked, &url, notes)),
            Err(why) => return self.fail(context, &why),
        };
        for name in &self.copied {
            for value in reply.headers.get_all(name) {
                asked.parts.headers.append(name, value.clone());
            }
        }
        // The auth service may have renewed the session, so forward its cookies to the client.
        keep_cookies(&reply, notes);
        Ok(())
    }

    async fn ask(&self, question: HeaderMap) -> Result<Reply, AskError> {
        let failed = |why: &str| Err(AskError::Failed(why.to_owned()));
        let reply = match &self.service {
            Some((pool, target)) => {
                timeout(self.settings.timeout, pool.ask(target, question)).await
            }
            None => Ok(failed("the auth service's URL is not valid")),
        };
        let reply = match reply {
            Ok(Err(AskError::Limit)) => return Err(AskError::Limit),
            Ok(Ok(reply)) if !(200..500).contains(&reply.status.as_u16()) => {
                failed(&format!("the auth service responded with {}", reply.status))
            }
            Ok(reply) => reply,
            Err(_) => failed("the auth service did not respond in time"),
        };
        self.fails.set(reply.is_err());
        reply
    }

    /// Builds the response for a client that the auth service has rejected. `url` is the URL that
    /// the client requested.
    fn refuse(
        &self,
        mut reply: Reply,
        asked: &ClientRequest,
        url: &str,
        notes: &mut Notes,
    ) -> Stop {
        if asked.grpc {
            return Stop::Refuse(match reply.status {
                StatusCode::FORBIDDEN => AgentError::Forbidden,
                _ => AgentError::Unauthenticated("the authenticating service refuses the call"),
            });
        }
        let is_page = matches!(asked.parts.method, Method::GET | Method::HEAD);
        let login = self.settings.login_url.as_ref();
        if let Some(login) = login.filter(|_| is_page && reply.status == StatusCode::UNAUTHORIZED) {
            let back: String =
                form_urlencoded::byte_serialize(way_back(login, url).as_bytes()).collect();
            let joint = if login.contains('?') { '&' } else { '?' };
            keep_cookies(&reply, notes);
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

    fn fail(&self, context: &Context, why: &AskError) -> Result<(), Stop> {
        // Apply `fail_open` (allow the request unchecked) only if the auth service itself is
        // failing. Otherwise clients could bypass a healthy auth service by using up all
        // connections to it.
        let fail_open = self.settings.fail_open && self.fails.get();
        if self
            .warned
            .get()
            .is_none_or(|at| at.elapsed() >= WARN_EVERY)
        {
            self.warned.set(Some(Instant::now()));
            let service = &context.service().name;
            let host = self.service.as_ref().map(|(pool, _)| pool.host());
            tracing::warn!(%service, host, fail_open, "forward_auth request failed: {why}");
        }
        if fail_open {
            Ok(())
        } else {
            Err(AgentError::AuthUnavailable.into())
        }
    }
}

/// Returns the URL to which the login page should send the user back. If the login page is on the
/// same host, this is only the path and query, because oauth2-proxy ignores absolute URLs that are
/// not on its allowlist.
fn way_back<'u>(login: &str, url: &'u str) -> &'u str {
    // Browsers treat `//x` and `/\x` as URLs of another host, so text that starts like this must
    // not be used as a path to redirect to.
    let is_path = |text: &str| {
        text.strip_prefix('/')
            .is_some_and(|rest| !rest.starts_with(['/', '\\']))
    };
    let target = url.match_indices('/').nth(2).map(|(at, _)| &url[at..]);
    target
        .filter(|target| is_path(login) && is_path(target))
        .unwrap_or(url)
}

/// Saves the auth service's cookies, to be added to the client's response.
fn keep_cookies(reply: &Reply, notes: &mut Notes) {
    for cookie in reply.headers.get_all(header::SET_COOKIE) {
        notes.more().cookies.push(cookie.clone());
    }
}

/// Returns the headers for the request to the auth service, and the URL that the client requested,
/// with its path normalised as for routing.
fn question(context: &Context, asked: &ClientRequest) -> Option<(HeaderMap, String)> {
    let client = &context.client;
    let parts = &asked.parts;
    let path = context.destination.path_rule.for_filters(asked);
    let target = match parts.uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.into_owned(),
    };
    let url = format!(
        "{}://{}{target}",
        client.scheme_of(&parts.headers),
        asked.authority()
    );
    let mut fields = parts.headers.clone();
    let host = HeaderValue::from_str(asked.authority()).ok()?;
    headers::describe_client(&mut fields, client, &host);
    headers::join_cookies(&mut fields);
    for name in &LEFT_OUT {
        fields.remove(name);
    }
    fields.insert(FORWARDED_HOST, host);
    // Send only the verified client address. Auth services trust the first address in a list, which
    // the client may have forged.
    let address = client
        .forwards_for(&parts.headers)
        .unwrap_or(client.address.as_bytes());
    let address = HeaderValue::from_bytes(address).ok()?;
    fields.insert("x-real-ip", address.clone());
    fields.insert(FORWARDED_FOR, address);
    fields.remove(header::FORWARDED);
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
        fields.insert(name, HeaderValue::from_bytes(value.as_bytes()).ok()?);
    }
    fields.insert(QUESTION, HeaderValue::from_static("1"));
    Some((fields, url))
}
