//! Implements `StreamLoadStats`: receives an Envoy's load reports, sets their interval, and keeps
//! the Envoy's runtime layer up to date.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::Stream;
use rampmeter_api::{
    convert::duration,
    envoy::{ClusterStats, LoadStatsRequest, LoadStatsResponse, STREAM_LOAD_STATS},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::{
    Caller, Inbound, Paired, Role,
    clusters::{Clusters, Steered},
    layer::Layer,
    node, send, spawn,
};
use crate::{
    agent_streams::{
        StreamContext,
        adapters::{outcomes::Span, proxy::Proxy, some, weights::Steering},
        grpc::Outbound,
    },
    auth,
    state::{config::ActiveConfig, sessions::SILENCE},
};

/// The default minimum interval between an Envoy's load reports. On average, a backend failure is
/// reported after half this interval.
const REPORT_EVERY: Duration = Duration::from_millis(100);

/// `IDLE_EVERY` is the interval between the load reports of an Envoy without traffic. [`LONGEST`]
/// caps the report interval, which grows as more Envoys connect to the replica.
const IDLE_EVERY: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(2);

/// The interval between load reports while an Envoy is expected to send a trial request to a
/// backend whose breaker is half-open. The interval is short because the Envoy keeps routing
/// requests to the backend until a report shows that the trial request was sent.
const TRIAL_EVERY: Duration = Duration::from_millis(10);

/// The total number of load reports per second that a replica aims to receive from all its Envoys.
/// Receiving this many reports costs 18 MB/s and less than a fifth of a core.
const REPORTS_A_SECOND: u32 = 300;

/// The cap on an Envoy's report rate, as a multiple of its request rate, so that an Envoy with
/// little traffic reports less often. For example, one that gets 1 request/s reports at most 4
/// times per second.
const REPORTS_A_REQUEST: f64 = 4.0;

/// The longest period that an Envoy's load report may cover. A report that covers more, for example
/// after an interruption, is ignored because it does not show when its requests failed.
const EVIDENCE_WITHIN: Duration = Duration::from_secs(3);

/// The longest time between two computations of an Envoy's routing weights while a control plane
/// decision affects them. The weights are recomputed regularly because some decisions, such as
/// ramping traffic back up, change them over time.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The time after an Envoy's acknowledgement from which its load reports show every request that was
/// routed by the previous layer. Envoy acknowledges a layer before its worker threads have it.
const APPLIED_WITHIN: Duration = Duration::from_millis(100);

/// The maximum number of warnings that `rampctl agents` shows for one Envoy about services that get
/// no routing weights.
const PROBLEMS_NAMED: usize = 5;

/// The time allowed for an Envoy to open its runtime stream, over which it receives routing
/// weights. After this time, the stream is reported as missing.
const PAIRED_WITHIN: Duration = Duration::from_secs(3);

pub(crate) fn serve(
    ctx: Arc<StreamContext>,
    caller: Caller,
    messages: impl Stream<Item = Result<Bytes, Status>> + Unpin + Send + 'static,
) -> ReceiverStream<Outbound> {
    let mut inbound = Inbound::new(&ctx, messages);
    spawn(Arc::clone(&ctx), |outbound| async move {
        let mut id = String::new();
        let Err(end) = match Envoy::join(&ctx, &caller, &mut inbound, outbound, &mut id).await {
            Ok(envoy) => envoy.run(&caller, inbound).await,
            Err(status) => Err(status),
        };
        let is_refused = [
            Code::InvalidArgument,
            Code::OutOfRange,
            Code::ResourceExhausted,
            Code::AlreadyExists,
        ];
        if let Some(peer) = caller
            .peer
            .as_ref()
            .filter(|_| is_refused.contains(&end.code()))
        {
            ctx.auth
                .access
                .refusals
                .note(peer, STREAM_LOAD_STATS, &id, end.message());
        }
        Err(end)
    })
}

/// The state of one Envoy's load report stream.
struct Envoy {
    proxy: Proxy,
    paired: Paired,
    outbound: mpsc::Sender<Outbound>,
    clusters: Clusters,
    steered: Steered,
    /// The configuration revision that was used to map the Envoy's clusters to backends, or `None`
    /// before the first load report. The mapping is rebuilt when the revision changes.
    revision: Option<u64>,
    /// The notes about this Envoy's clusters that `rampctl agents` shows.
    cluster_notes: Vec<String>,
    /// The report interval that was last requested from the Envoy.
    interval: Duration,
    connected: Instant,
    /// The estimated end of the period that the Envoy's latest load report covered. The next
    /// report's period is assumed to start at this time.
    covered: Instant,
}

impl Envoy {
    /// Waits for the Envoy's first message, and registers the Envoy as an agent. Any request counts
    /// in that message are ignored, because they predate the stream.
    async fn join(
        ctx: &Arc<StreamContext>,
        caller: &Caller,
        inbound: &mut Inbound<impl Stream<Item = Result<Bytes, Status>> + Unpin>,
        outbound: mpsc::Sender<Outbound>,
        id: &mut String,
    ) -> Result<Self, Status> {
        let first = timeout(SILENCE, inbound.next::<LoadStatsRequest>()).await;
        let node = node::decode(&ctx.adapters, first.map_err(|_| silent())??.node)?;
        *id = node.id.chars().take(80).collect();
        let fleet = ctx
            .config()
            .ok_or_else(|| Status::unavailable("the control plane has no configuration yet"))?;
        let mut envoy = Self {
            proxy: node::join(ctx, &fleet, &node, caller)?,
            paired: ctx
                .adapters
                .envoys
                .pair(&node.id, caller.connection(), Role::Reports),
            outbound,
            clusters: Clusters::default(),
            revision: None,
            steered: Steered::default(),
            cluster_notes: Vec::new(),
            interval: Duration::ZERO,
            connected: Instant::now(),
            covered: Instant::now(),
        };
        // Ask the Envoy to send its first load report soon, because the control plane learns the
        // Envoy's cluster names only from load reports.
        envoy.ask(REPORT_EVERY)?;
        Ok(envoy)
    }

    async fn run(
        mut self,
        caller: &Caller,
        mut inbound: Inbound<impl Stream<Item = Result<Bytes, Status>> + Unpin>,
    ) -> Result<!, Status> {
        let ctx = self.proxy.ctx.clone();
        let proof = Vec::from_iter(node::proof(caller, &self.proxy.session.who));
        let revoked = auth::until_ended(&ctx.auth.access, &proof);
        tokio::pin!(revoked);
        let mut decided = ctx.published.watch();
        let mut switched = ctx.write_regions.changed.subscribe();
        let mut heard = Instant::now();
        loop {
            let is_steady = self.proxy.steered.values().all(Steering::is_steady);
            let check_at = (!is_steady).then(|| Instant::now() + CHECK_INTERVAL);
            let report = tokio::select! {
                biased;
                status = &mut revoked => return Err(status),
                () = sleep_until(check_at.unwrap_or(heard + SILENCE)) => None,
                report = inbound.next::<LoadStatsRequest>() => Some(report?),
                _ = decided.changed() => None,
                _ = switched.changed() => None,
            };
            // Close the stream if no load report was read for too long. This also applies if the
            // cause was a stall of this process, because the reports that queued up during the
            // stall are stale.
            if heard.elapsed() >= SILENCE {
                return Err(silent());
            }
            let Some(fleet) = ctx.config() else {
                continue;
            };
            if let Some(why) = self.proxy.dismissal(&fleet) {
                return Err(Status::aborted(why));
            }
            if let Some(report) = report {
                heard = Instant::now();
                self.record(&fleet, &report.cluster_stats);
            }
            self.steer(&fleet)?;
        }
    }

    fn record(&mut self, fleet: &ActiveConfig, stats: &[ClusterStats]) {
        self.proxy.session.hear(self.proxy.ctx.clock.now());
        let is_new = self.revision.replace(fleet.revision) != Some(fleet.revision);
        if is_new {
            self.clusters = Clusters::default();
        }
        let (mut counts, has_changed) = self.clusters.read((fleet.clusters(), &fleet.file), stats);
        if has_changed || is_new {
            self.map_clusters(fleet);
        }
        let lengths = stats
            .iter()
            .filter_map(|one| Duration::try_from(one.load_report_interval?).ok());
        let length = lengths.max().unwrap_or(self.interval);
        let now = Instant::now();
        for (name, outcomes) in &mut counts {
            outcomes.waited =
                length.saturating_mul(u32::try_from(outcomes.in_flight).unwrap_or(u32::MAX));
            // Derive the number of requests that began in this period from those that ended or are
            // in flight. Envoy's own count of issued requests omits requests that got no
            // connection.
            let begun =
                (outcomes.ended() + outcomes.in_flight).saturating_sub(self.proxy.in_flight(name));
            // Estimate how many requests lost their client, because Envoy reports no outcome for a
            // request whose client disconnected. These are the requests that were sent, but have
            // neither ended nor are still in flight.
            outcomes.client_gone = outcomes.sent.saturating_sub(begun);
            outcomes.sent = outcomes.sent.max(begun);
        }
        if length > EVIDENCE_WITHIN {
            self.covered = now;
            return;
        }
        // Assume that each load report's period starts where the previous one ended. The arrival
        // time is unreliable, because delayed reports arrive together. Add 10% to the period's
        // length, so that the estimate does not fall behind if the Envoy's clock runs slow.
        self.covered = (self.covered + length.mul_f64(1.1))
            .clamp(now.checked_sub(SILENCE).unwrap_or(now), now);
        self.proxy.report(
            fleet,
            counts,
            Span {
                length,
                age: now - self.covered,
            },
        );
        let held = self.paired.0.held.lock();
        self.proxy.confirm_switches(|service, term| {
            held.get(service)
                .is_some_and(|&(own, since)| own == term && self.covered >= since + APPLIED_WITHIN)
        });
    }

    fn map_clusters(&mut self, fleet: &ActiveConfig) {
        self.steered = self.clusters.steered(fleet.clusters());
        self.proxy.set_steerable(
            self.steered
                .clusters
                .values()
                .map(|(backend, _)| backend.clone())
                .collect(),
        );
        let unknown = self
            .steered
            .unknown
            .iter()
            .take(PROBLEMS_NAMED)
            .map(|(backend, names)| {
                format!(
                    "{} gets no routing weights, because {backend} has several Envoy clusters \
                     ({}): set the clusters' proportions in envoy_weights",
                    backend.service(),
                    some(names.iter())
                )
            });
        let unmapped = Some(self.clusters.unmapped()).filter(|names| !names.is_empty());
        self.cluster_notes = unknown
            .chain(unmapped.map(|names| format!("unmapped clusters: {}", some(names.into_iter()))))
            .collect();
    }

    fn steer(&mut self, fleet: &ActiveConfig) -> Result<(), Status> {
        if self.revision.is_none() || !*self.proxy.ctx.settled.borrow() {
            return Ok(());
        }
        self.proxy.refresh(fleet);
        self.ask(self.wanted_interval())?;
        let mut confinements = self
            .proxy
            .steered
            .values()
            .filter_map(|one| one.confinement);
        if confinements.any(|only| !only.is_known) {
            return Ok(());
        }
        let next = Some(Layer::of(&self.proxy, &self.steered));
        self.paired
            .0
            .layer
            .send_if_modified(|layer| std::mem::replace(layer, next) != *layer);

        let obeys = self.paired.0.has(Role::Runtime);
        let reports_only = (!obeys && self.connected.elapsed() >= PAIRED_WITHIN).then(|| {
            "reports only: this Envoy has not requested a runtime layer, so it applies no \
                 decisions"
                .to_owned()
        });
        let disobeyed = self.proxy.disobeyed().next().filter(|_| obeys).map(|name| {
            format!(
                "a route to {name} ignored its weight: set runtime_key_prefix to rampmeter.{} on \
                 the route",
                name.service()
            )
        });
        let stopped = self.proxy.stopped().next().map(|name| {
            format!(
                "requests to {name} have stopped: Envoy reports no requests while a cluster has \
                 no healthy host"
            )
        });
        self.proxy.set_notes(
            [reports_only, disobeyed, stopped]
                .into_iter()
                .flatten()
                .chain(self.cluster_notes.iter().cloned())
                .collect(),
        );
        Ok(())
    }

    fn wanted_interval(&self) -> Duration {
        if self.proxy.awaits_trial() && self.paired.0.has(Role::Runtime) {
            return TRIAL_EVERY;
        }
        let envoys = &self.proxy.ctx.adapters.envoys;
        let reporting = u32::try_from(envoys.reporting.load(Relaxed)).unwrap_or(u32::MAX);
        let shortest = (Duration::from_secs(1) * reporting / REPORTS_A_SECOND).min(LONGEST);
        let shortest = shortest.max(envoys.report_interval.unwrap_or(REPORT_EVERY));
        if !self.proxy.switches.is_empty() {
            return shortest;
        }
        let often =
            (REPORTS_A_REQUEST * self.proxy.demand(None)).max(1.0 / IDLE_EVERY.as_secs_f64());
        let wanted = shortest.max(Duration::from_secs_f64(1.0 / often));
        // Keep the current report interval if it is close to the wanted one, because every change
        // restarts Envoy's report timer.
        let is_near = self.interval >= shortest.mul_f64(0.8)
            && (0.5..2.0).contains(&self.interval.div_duration_f64(wanted));
        if is_near && (wanted > shortest || self.interval <= shortest.mul_f64(1.2)) {
            self.interval
        } else {
            wanted
        }
    }

    fn ask(&mut self, interval: Duration) -> Result<(), Status> {
        if std::mem::replace(&mut self.interval, interval) == interval {
            return Ok(());
        }
        let mut response = LoadStatsResponse::default();
        (
            response.send_all_clusters,
            response.report_endpoint_granularity,
        ) = (true, true);
        response.load_reporting_interval = Some(duration(interval));
        send(&self.outbound, &response)
    }
}

impl Drop for Envoy {
    fn drop(&mut self) {
        self.proxy
            .ctx
            .adapters
            .envoys
            .reporting
            .fetch_sub(1, Relaxed);
    }
}

fn silent() -> Status {
    Status::deadline_exceeded(format!(
        "no load report was received within {} s",
        SILENCE.as_secs()
    ))
}
