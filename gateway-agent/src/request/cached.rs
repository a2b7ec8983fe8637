//! Handles a request to a service that has a cache. The steps are: look up the request, wait for a
//! concurrent miss on the same key, forward the request, and store the response. If forwarding
//! fails, a stale response may be served instead.

mod answer;
pub(crate) mod fill;

use std::{sync::Arc, time::Duration};

use futures_util::TryFutureExt;
use http::{HeaderMap, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt;
use response_cache::{
    conditional,
    flight::{self, Leading, Role},
    freshness::{self, Use},
    kept::ServiceCache,
    key::BaseUrl,
    store::{Charge, Generation, Head, Stored, Times},
};
use tokio::time::Instant;

use self::answer::Why;
use crate::{
    backend::deliver::UntilClose,
    request::{
        agent_error::{AgentError, OURS},
        attempts,
        body::Body,
        cacheable::{Get, Question},
        cached::fill::{Fill, Tee},
        client_request::ClientRequest,
        context::Context,
        filter::split::FellBack,
        outage::{finish, is_failure, is_forwarded, is_outage},
        rejection::Rejection,
    },
    serve::caller::Caller,
    telemetry::request_record::RequestRecord,
};

/// How old a cached response must be before a newer one replaces it, if the cache is used only
/// during outages. The delay avoids copying every response for a busy URL.
const REPLACE_AFTER: Duration = Duration::from_secs(1);

/// A request's context together with its service's cache.
#[derive(Debug, Clone)]
struct Cache {
    context: Context,
    kept: Arc<ServiceCache>,
}

/// Handles a request to a service that has a cache.
pub(crate) async fn run(
    context: &Context,
    kept: &Arc<ServiceCache>,
    asked: Box<ClientRequest>,
    record: &mut RequestRecord,
) -> Result<Response<Body>, Rejection> {
    let cache = Cache {
        context: context.clone(),
        kept: kept.clone(),
    };
    match Question::of(context, &asked) {
        Question::Get(get) if cache.kept.purpose().serve_fresh => {
            cache.look_up(get, asked, record).await
        }
        Question::Get(get) => {
            let forward = Forward::because("bypass");
            cache.ask(get, asked, forward, record).await
        }
        Question::Change(base) => cache.change(&base, asked, record).await,
        Question::Other => {
            let mut response = cache.forward(asked, record).await?;
            answer::forwarded(response.headers_mut(), "bypass", false);
            Ok(response)
        }
    }
}

/// Why the cache forwards a request to a backend, together with the cache entry and the other
/// requests that depend on the response.
#[derive(Debug)]
struct Forward {
    why: &'static str,
    /// The cached response that the request revalidates, if any.
    validating: Option<Arc<Stored>>,
    /// Set if other requests for the same key are waiting for this request's response.
    leading: Option<Leading>,
}

impl Forward {
    fn because(why: &'static str) -> Self {
        Self {
            why,
            validating: None,
            leading: None,
        }
    }
}

impl Cache {
    fn forward(
        &self,
        asked: Box<ClientRequest>,
        record: &mut RequestRecord,
    ) -> impl Future<Output = Result<Response<Body>, Rejection>> {
        attempts::run(&self.context, asked, record).map_ok(|answer| *answer)
    }

    /// Serves the request from the cache if a usable response is stored, and forwards it otherwise.
    async fn look_up(
        &self,
        get: Box<Get>,
        mut asked: Box<ClientRequest>,
        record: &mut RequestRecord,
    ) -> Result<Response<Body>, Rejection> {
        let found = self.find(&get);
        if let Some(stored) = &found {
            match stored
                .head
                .terms
                .use_for(&get.said, stored.head.age(Instant::now()))
            {
                Use::Ask => {}
                Use::Fresh => {
                    self.kept.counts.hit();
                    return Ok(answer::reply(stored, &get, Why::Hit));
                }
                Use::Stale => {
                    self.kept.counts.stale();
                    return Ok(answer::reply(stored, &get, Why::Hit));
                }
                Use::StaleAndAsk => {
                    self.kept.counts.stale();
                    let response = answer::reply(stored, &get, Why::Admission);
                    if get.may_validate() {
                        self.ask_beside(get, asked, stored.clone());
                    }
                    return Ok(response);
                }
            }
        }
        if get.said.only_if_cached {
            self.kept.counts.missed();
            return Err(AgentError::OnlyIfCached.into());
        }
        let mut forward = Forward::because(match &found {
            _ if get.said.no_cache => "request",
            Some(_) => "stale",
            None => "miss",
        });
        if get.is_plain(&asked.parts.headers) && !get.said.no_cache {
            match self.context.core.flights.join(&get.flight()) {
                Role::Alone => {}
                Role::Lead(leading) => forward.leading = Some(leading),
                Role::Follow(done) => {
                    flight::follow(done).await;
                    if let Some(stored) = self.find(&get)
                        && let age = stored.head.age(Instant::now())
                        && stored.head.terms.use_for(&get.said, age) == Use::Fresh
                    {
                        self.kept.counts.hit();
                        return Ok(answer::reply(&stored, &get, Why::Collapsed));
                    }
                }
            }
        }
        self.kept.counts.missed();
        forward.validating = validate(found, &get, &mut asked);
        self.ask(get, asked, forward, record).await
    }

    /// Asks the backend in the background whether a stale cached response is still valid, so that
    /// the client need not wait. At most one such request runs per cache key.
    fn ask_beside(&self, get: Box<Get>, mut asked: Box<ClientRequest>, stored: Arc<Stored>) {
        let Role::Lead(leading) = self.context.core.flights.join(&get.flight()) else {
            return;
        };
        let forward = Forward {
            why: "stale",
            validating: validate(Some(stored), &get, &mut asked),
            leading: Some(leading),
        };
        asked.caller = Caller::default();
        let cache = self.clone();
        tokio::task::spawn_local(async move {
            if let Ok(response) = cache
                .ask(get, asked, forward, &mut RequestRecord::nothing())
                .await
            {
                let mut body = response.into_body();
                while let Some(Ok(_)) = body.frame().await {}
            }
        });
    }

    /// Returns a cached response, fresh or stale, that this client is allowed to receive.
    fn find(&self, get: &Get) -> Option<Arc<Stored>> {
        self.kept.store.find_for(&get.key, get.asker())
    }

    /// Forwards the request to a backend and updates the cache with the response. If forwarding
    /// fails, serves a cached response instead where one is allowed, even if it is stale.
    async fn ask(
        &self,
        mut get: Box<Get>,
        asked: Box<ClientRequest>,
        forward: Forward,
        record: &mut RequestRecord,
    ) -> Result<Response<Body>, Rejection> {
        let generation = self.kept.store.generation(&get.key);
        let started = Instant::now();
        match self.forward(asked, record).await {
            Ok(response) => {
                get.recheck_connection(&self.context.client);
                let times = Times::since(started);
                let (answer, ours) = self.answered(&get, response, forward, generation, times);
                if ours {
                    record.ours();
                }
                Ok(answer)
            }
            Err(rejection) if is_outage(&rejection) => {
                let asked = is_forwarded(&rejection).then_some(answer::Asked {
                    why: forward.why,
                    status: None,
                });
                let instead = self.instead(&get, asked);
                let Some(mut response) = instead else {
                    return Err(rejection);
                };
                let refusal = rejection.answer(Default::default(), false);
                let reason = refusal.headers().get(OURS).and_then(|v| v.to_str().ok());
                let stale = is_stale(&response.1);
                answer::mark(&mut response.0, reason.unwrap_or_default(), stale);
                record.ours();
                Ok(response.0)
            }
            Err(rejection) => Err(rejection),
        }
    }

    /// Returns a cached response to serve in place of a failure, if `stale-if-error` rules allow
    /// one.
    fn instead(
        &self,
        get: &Get,
        asked: Option<answer::Asked>,
    ) -> Option<(Response<Body>, Arc<Stored>)> {
        let limit = self.kept.purpose().stale_if_error;
        let helps = |stored: &Arc<Stored>| {
            let age = stored.head.age(Instant::now());
            stored.head.status.as_u16() < 500 && stored.head.terms.helps(&get.said, age, limit)
        };
        let Some(stored) = self.find(get).filter(helps) else {
            if !self.kept.purpose().serve_fresh {
                self.kept.counts.missed();
            }
            return None;
        };
        if is_stale(&stored) {
            self.kept.counts.stale();
        } else {
            self.kept.counts.hit();
        }
        let response = answer::reply(&stored, get, Why::Emergency(asked));
        Some((response, stored))
    }

    /// Updates the cache with a backend's response, and returns the response for the client. Also
    /// returns `true` if the backend's response was an error and a cached response is served
    /// instead.
    fn answered(
        &self,
        get: &Get,
        mut response: Response<Body>,
        forward: Forward,
        generation: Generation,
        times: Times,
    ) -> (Response<Body>, bool) {
        let status = response.status();
        let asked = answer::Asked {
            why: forward.why,
            status: Some(status),
        };
        if is_failure(status)
            && let Some((mut instead, stored)) = self.instead(get, Some(asked))
        {
            let reason = format!("reason=status_{}", status.as_u16());
            answer::mark(&mut instead, &reason, is_stale(&stored));
            finish(response.into_body());
            return (instead, true);
        }
        if status == StatusCode::NOT_MODIFIED {
            let unchanged = response.headers();
            if let Some(stored) = forward.validating {
                let (renewed, stored) = self.renew(get, &stored, unchanged, generation, times);
                let why = Why::Validated { stored };
                let mut answer = answer::reply(&renewed, get, why);
                for cookie in unchanged.get_all(header::SET_COOKIE) {
                    answer
                        .headers_mut()
                        .append(header::SET_COOKIE, cookie.clone());
                }
                return (answer, false);
            }
            let confirmed = self.find(get);
            if let Some(stored) =
                confirmed.filter(|stored| conditional::confirms(unchanged, &stored.head.headers))
            {
                self.renew(get, &stored, unchanged, generation, times);
            }
        }
        let fill = self.fill(get, &response, forward.leading, generation, times);
        match get.prevents_sharing(response.headers()) {
            Some(identifier) => answer::unshared(response.headers_mut(), forward.why, identifier),
            None => answer::forwarded(response.headers_mut(), forward.why, fill.is_some()),
        }
        let answer = match fill {
            Some(fill) => response.map(|body| Tee::body(body, fill)),
            None => response,
        };
        (answer, false)
    }

    fn fill(
        &self,
        get: &Get,
        response: &Response<Body>,
        leading: Option<Leading>,
        generation: Generation,
        times: Times,
    ) -> Option<Fill> {
        if self.has_one_as_good(get, response.status(), times.came) {
            return None;
        }
        let complete = response.extensions().get::<UntilClose>().is_none();
        let is_own = response.extensions().get::<FellBack>().is_none();
        let answer = (response.status(), response.headers());
        let head = (!get.head && complete && is_own)
            .then(|| Head::for_asker(&self.kept, get.asker(), answer, times))
            .flatten();
        let key = get.key.clone();
        let promised = response.body().size_hint().exact();
        let fill =
            head.and_then(|head| Fill::new(&self.kept, key, generation, head, promised, leading));
        if fill.is_none() && self.kept.purpose().serve_fresh {
            self.context.core.flights.pass(&get.flight());
        }
        fill
    }

    /// Returns whether the cache is used only during outages and already holds a recent response
    /// for this request. The new response then need not be stored, which avoids copying every
    /// response for a busy URL.
    fn has_one_as_good(&self, get: &Get, status: StatusCode, now: Instant) -> bool {
        let fits = |stored: Arc<Stored>| {
            stored.head.status == status && now < stored.head.came + REPLACE_AFTER
        };
        !self.kept.purpose().serve_fresh && self.find(get).is_some_and(fits)
    }

    /// Refreshes a cached response that the backend confirmed with a 304. Returns the refreshed
    /// response, and whether it was stored in the cache. A response that must not be shared with
    /// other clients is served to this client but not stored.
    fn renew(
        &self,
        get: &Get,
        stored: &Arc<Stored>,
        unchanged: &HeaderMap,
        generation: Generation,
        times: Times,
    ) -> (Arc<Stored>, bool) {
        let head = stored.head.renewed(unchanged, times);
        let said = freshness::directives(&head.headers);
        let kept = &self.kept;
        if said.no_store || said.private {
            kept.store.invalidate(&get.key);
            return (stored.clone(), false);
        }
        // If the 304 response sets a cookie, only its own cache directives can allow sharing it
        // with other clients. The cached response's directives do not count, because that response
        // did not set this cookie.
        let marks = if unchanged.contains_key(header::SET_COOKIE) {
            freshness::directives(unchanged)
        } else {
            said
        };
        let is_shared = get.credentials.may_share(unchanged, &marks);
        let Some(charge) = Charge::of(&kept.store, head.weight()) else {
            return (stored.clone(), false);
        };
        let renewed = Arc::new(Stored {
            body: stored.body.clone(),
            kept: kept.clone(),
            _charge: charge,
            head,
        });
        let insert = || {
            let key = get.key.clone();
            kept.store.insert(key, renewed.clone(), generation)
        };
        let keeps = is_shared && insert();
        if keeps {
            kept.counts.stored();
        }
        (renewed, keeps)
    }

    /// Forwards a request with an unsafe method. On success, invalidates the cached responses for
    /// its URL, and for same-host URLs in `Location` and `Content-Location` (RFC 9111 §4.4).
    async fn change(
        &self,
        base: &BaseUrl,
        asked: Box<ClientRequest>,
        record: &mut RequestRecord,
    ) -> Result<Response<Body>, Rejection> {
        let service = self.context.service().name.clone();
        let query = asked.parts.uri.query().map(str::to_owned);
        let mut response = self.forward(asked, record).await?;
        if response.status().is_success() || response.status().is_redirection() {
            let store = &self.kept.store;
            store.invalidate(&base.key(service.as_str(), query.as_deref()));
            for name in [header::LOCATION, header::CONTENT_LOCATION] {
                let named = response.headers().get(name);
                let named = named.map(super::rewrite::url_text);
                if let Some(key) = named.and_then(|named| base.key_of(service.as_str(), &named)) {
                    store.invalidate(&key);
                }
            }
        }
        answer::forwarded(response.headers_mut(), "method", false);
        Ok(response)
    }
}

/// Makes the request conditional, if possible, so that the backend can confirm the cached response
/// `found` with a 304. Returns that cached response, or `None` if the request was left unchanged.
fn validate(
    found: Option<Arc<Stored>>,
    get: &Get,
    asked: &mut ClientRequest,
) -> Option<Arc<Stored>> {
    let stored = found
        .filter(|stored| get.may_validate() && conditional::has_validator(&stored.head.headers))?;
    conditional::ask_about(&stored.head.headers, &mut asked.parts.headers);
    Some(stored)
}

fn is_stale(stored: &Stored) -> bool {
    stored.head.age(Instant::now()) >= stored.head.terms.lifetime
}
