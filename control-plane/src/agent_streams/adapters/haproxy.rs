//! The HAProxy adapter. HAProxy reports through log lines over UDP, and receives decisions through
//! agent checks over TCP.
//!
//! Neither protocol authenticates the sender. The ports are therefore closed by default, and an
//! address list defines who may send and from which POP. Any replica can respond to an agent check,
//! but an HAProxy registers as an agent with the replica that receives its log.

mod changed;
mod hold;
mod lines;
mod pace;
mod ports;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use fleet_config::{AddressRange, Kind};
use fleet_rules::{AgentId, BackendName, PopId, ids::ServiceName, weights::Weight};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, UdpSocket},
    time::{Instant, sleep},
};

use self::lines::{AgentCheck, LogLine};
use super::{
    Message,
    outcomes::{Outcomes, Span},
    proxy::Proxy,
    rate_limit::RateLimit,
    some,
    weights::{Steering, TargetProxy},
};
use crate::{
    agent_streams::StreamContext,
    decisions::{DecisionContext, write_regions},
    state::{
        StateContext,
        config::ActiveConfig,
        sessions::{AgentIdentity, SILENCE},
    },
};

pub(crate) use self::ports::run;

/// The maximum number of HAProxys that one replica tracks.
const HAPROXYS_LIMIT: usize = 2000;

/// The maximum number of log lines and agent checks per second that are accepted from one HAProxy.
/// Further lines are dropped, so only a sample of that HAProxy's requests is counted.
const LINES_A_SECOND: u32 = 50_000;

/// The maximum number of unknown server names (names that match no backend) that are remembered for
/// each HAProxy. `rampctl agents` lists these names.
const UNMAPPED_KEPT: usize = 100;

/// The intervals at which an HAProxy's log lines are aggregated into a report. `HOT_REPORT_EVERY`
/// applies while requests are failing or a trial request is expected, and `CALM_REPORT_EVERY` at
/// all other times.
const HOT_REPORT_EVERY: Duration = Duration::from_millis(20);
const CALM_REPORT_EVERY: Duration = Duration::from_millis(200);

/// The interval at which a replica forgets HAProxys that have gone silent, and refreshes its list
/// of the HAProxys that are registered with other replicas.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// How long an HAProxy is assumed to route requests to a backend after its last agent check (a
/// status query) for that backend.
const ASKED_FOR: Duration = Duration::from_secs(15);

/// How long a replica keeps each of these:
///
/// * The warning that an HAProxy has retried (redispatched) a request at another server.
/// * The state of an HAProxy that has gone silent after the control plane changed its weights.
const REMEMBERED_FOR: Duration = Duration::from_hours(1);

/// The request rate, in requests per second, that is assumed for an HAProxy whose real rate is
/// unknown because its log goes to another replica.
const ASSUMED_DEMAND: f64 = 100.0;

/// The sockets on which a replica receives HAProxy log lines and agent checks, and the addresses
/// that may send them.
#[derive(Debug, Default)]
pub struct HaProxyOptions {
    /// The TCP listener for agent checks.
    pub checks: Option<TcpListener>,
    /// The UDP socket for log lines.
    pub log: Option<UdpSocket>,
    /// The address ranges from which HAProxys may send. An HAProxy belongs to the POP of the first
    /// range that contains its address.
    pub senders: Vec<Sender>,
}

/// The address range of one POP's HAProxys, written `POP=ADDRESS/BITS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sender {
    pop: PopId,
    range: AddressRange,
}

impl FromStr for Sender {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let shape = || "use POP=ADDRESS/BITS, for example fra1=10.1.0.0/16".to_owned();
        let (pop, range) = text.split_once('=').ok_or_else(shape)?;
        let pop = PopId::new(pop.trim()).map_err(|error| error.to_string())?;
        Ok(Self {
            pop,
            range: AddressRange::parse(range.trim()).ok_or_else(shape)?,
        })
    }
}

/// The HAProxys that send log lines or agent checks to this replica.
pub(crate) struct HaProxys {
    ctx: Arc<StreamContext>,
    senders: Vec<Sender>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The known HAProxys, keyed by IP address and then by the name that they send.
    all: BTreeMap<IpAddr, BTreeMap<String, HaProxy>>,
    count: usize,
    /// The HAProxys that are registered as agents with other replicas of the control plane.
    elsewhere: BTreeSet<AgentId>,
    /// When a warning about a rejected HAProxy log line or agent check was last logged. Used to
    /// limit the rate of these warnings.
    logged: Option<Instant>,
}

struct HaProxy {
    who: AgentIdentity,
    /// The agent that represents this HAProxy in the fleet, or `None` if the HAProxy is not
    /// registered with this replica.
    proxy: Option<Proxy>,
    limit: RateLimit,
    heard: Instant,
    /// When registering this HAProxy as an agent last failed because its name was in use. Used to
    /// delay the next attempt.
    refused: Option<Instant>,
    /// When the HAProxy last sent an agent check for each backend.
    asked: BTreeMap<BackendName, Instant>,
    changed: changed::Changed,
    /// The agent checks for each service that has a write region.
    holds: BTreeMap<ServiceName, hold::Hold>,
    paces: pace::Paces,
    has_logged: bool,
    /// When a log line last showed that the HAProxy retried (redispatched) a request at another
    /// server. Operators are warned about this, because the log does not name the server that
    /// failed.
    redispatched: Option<Instant>,
    unmapped: BTreeSet<String>,
    /// Each backend's request outcomes, collected from the HAProxy's log lines for the next report.
    /// `reported` is the time of the previous report.
    counts: BTreeMap<BackendName, Outcomes>,
    reported: Instant,
}

/// The reason for rejecting an HAProxy log line or agent check: the category under which the
/// metrics count it, and an explanation for the log.
type Refused = (Message, String);

impl HaProxys {
    pub(crate) fn new(ctx: Arc<StreamContext>, senders: Vec<Sender>) -> Self {
        Self {
            ctx,
            senders,
            state: Mutex::default(),
        }
    }

    fn pop_of(&self, from: IpAddr) -> Result<&PopId, Refused> {
        let sender = self
            .senders
            .iter()
            .find(|sender| sender.range.contains(from));
        sender.map(|sender| &sender.pop).ok_or_else(|| {
            (
                Message::Forbidden,
                "the sender's address is not in --haproxy-from".to_owned(),
            )
        })
    }

    /// Parses a log line from the HAProxy at `from`, and adds the outcome of the logged request to
    /// that HAProxy's next report.
    pub(crate) fn log(&self, from: IpAddr, line: &[u8]) {
        let taken = self.pop_of(from).and_then(|pop| {
            let mut line = LogLine::parse(line)?;
            self.with(from, pop, line.name, |haproxy, fleet, _| {
                haproxy.has_logged = true;
                haproxy.join(&self.ctx, from);
                haproxy.count(fleet, &mut line)
            })
        });
        self.count(from, taken);
    }

    /// Returns the response to an HAProxy's agent check, which asks for the state and weight of one
    /// server. Returns `None` if HAProxy should leave the server unchanged.
    pub(crate) fn answer(&self, from: IpAddr, line: &[u8]) -> Option<String> {
        let answered = self.pop_of(from).and_then(|pop| {
            let question = AgentCheck::parse(line)?;
            self.with(from, pop, question.name, |haproxy, fleet, elsewhere| {
                if !elsewhere.contains(&haproxy.who.agent) {
                    haproxy.join(&self.ctx, from);
                }
                let backend = haproxy.backend(fleet, question.server);
                // Respond to the agent check even if the HAProxy server matches no backend. Without
                // a response, a server that the control plane marked as down would stay down after
                // its backend is removed from the fleet file.
                self.count(from, backend.as_ref().map(drop).map_err(Clone::clone));
                let Ok(backend) = backend else {
                    return Ok(Some(question.answer(None, false)));
                };
                let weight = haproxy.weight(self.ctx.as_ref(), fleet, &backend, question.server);
                Ok(weight.map(|weight| {
                    question.answer(weight, haproxy.changed.follow(&backend, weight))
                }))
            })
        });
        answered.unwrap_or_else(|refused| {
            self.count(from, Err(refused));
            None
        })
    }

    /// Counts an HAProxy log line or agent check in the metrics, as accepted or rejected. Also logs
    /// a warning about a rejection, at most once every 10 seconds.
    fn count(&self, from: IpAddr, result: Result<(), Refused>) {
        let Err((message, why)) = result else {
            return self.ctx.adapters.count(Kind::HaProxy, Message::Taken);
        };
        self.ctx.adapters.count(Kind::HaProxy, message);
        // Do not log a warning about a server name that matches no backend, because
        // `rampctl agents` already lists such names.
        if message == Message::Unmapped {
            return;
        }
        let logged = &mut self.state.lock().logged;
        if logged.is_none_or(|at| at.elapsed() >= Duration::from_secs(10)) {
            *logged = Some(Instant::now());
            tracing::warn!(%from, "rejected a line from an HAProxy: {why}");
        }
    }

    fn with<T>(
        &self,
        from: IpAddr,
        pop: &PopId,
        name: &str,
        act: impl FnOnce(&mut HaProxy, &ActiveConfig, &BTreeSet<AgentId>) -> Result<T, Refused>,
    ) -> Result<T, Refused> {
        let fleet = self
            .ctx
            .config()
            .filter(|fleet| fleet.file.pops.contains_key(pop));
        let fleet = fleet.ok_or_else(|| {
            (
                Message::Forbidden,
                format!("POP {pop} in --haproxy-from is not in the configuration"),
            )
        })?;
        let State {
            all,
            count,
            elsewhere,
            ..
        } = &mut *self.state.lock();
        if !all.get(&from).is_some_and(|named| named.contains_key(name)) {
            if *count >= HAPROXYS_LIMIT {
                return Err((
                    Message::Flooding,
                    format!("a replica accepts at most {HAPROXYS_LIMIT} HAProxys"),
                ));
            }
            let new = HaProxy::new(from, pop, name)?;
            all.entry(from).or_default().insert(name.to_owned(), new);
            *count += 1;
        }
        let haproxy = all.get_mut(&from).and_then(|named| named.get_mut(name));
        let haproxy = haproxy.and_then(|one| one.limit.allows().then_some(one));
        let haproxy = haproxy.ok_or_else(|| {
            (
                Message::Flooding,
                format!("more than {LINES_A_SECOND} lines per second"),
            )
        })?;
        haproxy.heard = Instant::now();
        act(haproxy, &fleet, elsewhere)
    }

    /// Periodically converts the request outcomes collected from each HAProxy's log lines into an
    /// agent report. Never returns.
    pub(crate) async fn report(&self) {
        let mut swept = Instant::now();
        loop {
            sleep(HOT_REPORT_EVERY).await;
            let Some(fleet) = self.ctx.config() else {
                continue;
            };
            let mut state = self.state.lock();
            if swept.elapsed() >= SWEEP_EVERY {
                swept = Instant::now();
                state.sweep(self.ctx.as_ref(), &fleet);
            }
            for haproxy in state.all.values_mut().flat_map(BTreeMap::values_mut) {
                haproxy.report(&fleet);
            }
        }
    }
}

impl State {
    fn sweep(&mut self, ctx: &StateContext, fleet: &ActiveConfig) {
        self.all.retain(|_, named| {
            named.retain(|_, haproxy| haproxy.sweep(fleet));
            !named.is_empty()
        });
        self.count = self.all.values().map(BTreeMap::len).sum();
        let others = ctx.peers.agents().into_iter();
        let others = others.filter(|(replica, agent)| {
            *replica != ctx.name && Kind::of(&agent.version) == Kind::HaProxy
        });
        self.elsewhere = others.map(|(_, agent)| agent.agent).collect();
    }
}

impl HaProxy {
    fn new(from: IpAddr, pop: &PopId, name: &str) -> Result<Self, Refused> {
        let by_address = format!("haproxy-{from}").replace(':', "-");
        let agent = AgentId::new(if name.is_empty() { &by_address } else { name });
        Ok(Self {
            who: AgentIdentity {
                agent: agent.map_err(|error| (Message::Malformed, error.to_string()))?,
                instance: by_address,
                pop: pop.clone(),
                version: Kind::HaProxy.version(""),
                address: from.to_string(),
            },
            proxy: None,
            limit: RateLimit::new(LINES_A_SECOND),
            heard: Instant::now(),
            refused: None,
            asked: BTreeMap::new(),
            changed: changed::Changed::default(),
            holds: BTreeMap::new(),
            paces: pace::Paces::default(),
            has_logged: false,
            redispatched: None,
            unmapped: BTreeSet::new(),
            counts: BTreeMap::new(),
            reported: Instant::now(),
        })
    }

    /// Registers the HAProxy as an agent of this replica, unless it is already registered or was
    /// rejected recently.
    fn join(&mut self, ctx: &Arc<StreamContext>, from: IpAddr) {
        if self.proxy.is_none() && self.refused.is_none_or(|at| at.elapsed() >= SILENCE) {
            self.proxy = Proxy::join(ctx, self.who.clone(), Some(from)).ok();
            self.refused = self.proxy.is_none().then(Instant::now);
            self.reported = Instant::now();
            if self.proxy.is_none() {
                tracing::warn!(agent = %self.who.agent, %from, "ignoring this HAProxy's log, because another agent has the same ID");
            }
        }
        if let Some(proxy) = &self.proxy {
            proxy.session.hear(ctx.clock.now());
        }
    }

    fn backend(&mut self, fleet: &ActiveConfig, server: &str) -> Result<BackendName, Refused> {
        lines::backend(&fleet.file, server).cloned().ok_or_else(|| {
            if self.unmapped.len() < UNMAPPED_KEPT && !self.unmapped.contains(server) {
                self.unmapped.insert(server.to_owned());
            }
            (Message::Unmapped, String::new())
        })
    }

    fn count(&mut self, fleet: &ActiveConfig, line: &mut LogLine<'_>) -> Result<(), Refused> {
        if line.reached_no_server() {
            return Ok(());
        }
        let backend = self.backend(fleet, line.server)?;
        if let Some(hold) = self.holds.get_mut(backend.service()) {
            hold.end_request();
        }
        line.check_timeout(&mut self.paces, Instant::now());
        self.redispatched = line
            .is_redispatched
            .then(Instant::now)
            .or(self.redispatched);
        let is_new =
            |proxy: &Proxy| !proxy.is_straggler(&backend, proxy.ctx.clock.now() - line.took);
        if self.proxy.as_ref().is_some_and(is_new) {
            line.add_to(self.counts.entry(backend).or_default());
        }
        Ok(())
    }

    /// Returns the routing weight that this HAProxy should give to `backend`. Returns `None` if the
    /// weight is not known yet. Returns `Some(None)` if the control plane sets no weights for the
    /// service, so that HAProxy's own configuration applies.
    fn weight(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        backend: &BackendName,
        server: &str,
    ) -> Option<Option<Weight>> {
        let is_new = self.asked.insert(backend.clone(), Instant::now()).is_none();
        if let Some(proxy) = self.proxy.as_mut().filter(|_| is_new) {
            proxy.set_steerable(self.asked.keys().cloned().collect());
        }
        let service = fleet.file.services.get_key_value(backend.service())?.0;
        let who = &self.who;
        let has = |name: &BackendName| self.asked.contains_key(name);
        let asker = TargetProxy {
            kind: Kind::HaProxy,
            agent: Some(&who.agent),
            pop: &who.pop,
            has: &has,
        };
        let switch = write_regions::running_switch(ctx, service.as_str());
        let mut steering = Steering::of(ctx, fleet, service, &asker);
        let confinement = steering.as_ref().and_then(|steering| steering.confinement);
        // Send no weight just after a restart, or on the HAProxy's first agent check for this
        // backend. The weights depend on which regions the HAProxy routes to. Those regions are
        // learned from its agent checks, so some may still be missing. That does not matter if only
        // one region may be used.
        let is_early = confinement.map_or(is_new && steering.is_some(), |only| !only.is_known);
        if !*ctx.settled.borrow() || is_early {
            return None;
        }
        if let Some(only) = confinement {
            let hold = self.holds.entry(service.clone()).or_default();
            hold.respond(server, switch.filter(|_| only.is_held));
        }
        let demand = self
            .proxy
            .as_ref()
            .filter(|_| self.has_logged)
            .map(|proxy| proxy.demand(Some(backend.service())));
        if let Some(steering) = &mut steering {
            steering.offer_trials(|_| true, demand.unwrap_or(ASSUMED_DEMAND), ctx.clock.now());
        }
        Some(steering.and_then(|steering| steering.weight(backend)))
    }

    fn report(&mut self, fleet: &ActiveConfig) {
        let has_failures = self
            .counts
            .values()
            .any(|outcomes| outcomes.failed + outcomes.overloads > 0);
        let Some(proxy) = &mut self.proxy else { return };
        let length = self.reported.elapsed();
        if has_failures || proxy.awaits_trial() || length >= CALM_REPORT_EVERY {
            self.reported = Instant::now();
            proxy.refresh(fleet);
            proxy.report(
                fleet,
                std::mem::take(&mut self.counts),
                Span {
                    length,
                    age: Duration::ZERO,
                },
            );
            proxy.confirm_switches(|service, term| {
                let hold = self.holds.get(service);
                hold.is_some_and(|hold| hold.is_taken(term))
            });
        }
    }

    /// Removes this HAProxy's expired state, and updates the warnings that `rampctl agents` shows
    /// for it. Returns `false` if the HAProxy has been silent for long enough to be forgotten.
    fn sweep(&mut self, fleet: &ActiveConfig) -> bool {
        self.asked.retain(|_, at| at.elapsed() < ASKED_FOR);
        self.holds.retain(|_, hold| hold.sweep());
        self.paces.sweep(Instant::now());
        self.unmapped
            .retain(|server| lines::backend(&fleet.file, server).is_none());
        self.proxy.take_if(|proxy| {
            proxy.session.is_silent(proxy.ctx.clock.now(), SILENCE)
                || proxy.dismissal(fleet).is_some()
        });
        if let Some(proxy) = &mut self.proxy {
            proxy.set_steerable(self.asked.keys().cloned().collect());
            let notes = [
                (!self.has_logged).then(|| "no log line has been received".to_owned()),
                self.asked
                    .is_empty()
                    .then(|| "no agent check has been received".to_owned()),
                self.redispatched
                    .filter(|at| at.elapsed() < REMEMBERED_FOR)
                    .map(|_| {
                        "this HAProxy redispatches failed requests to other servers, but its log \
                         does not name the servers at which they first failed"
                            .to_owned()
                    }),
                (!self.unmapped.is_empty())
                    .then(|| format!("unmapped servers: {}", some(self.unmapped.iter()))),
            ];
            proxy.set_notes(notes.into_iter().flatten().collect());
        }
        self.heard.elapsed()
            < if self.changed.is_empty() {
                ASKED_FOR
            } else {
                REMEMBERED_FOR
            }
    }
}
