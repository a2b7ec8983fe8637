//! Keeps the last hour of each backend's statistics for graphs. The data lives only in this
//! replica's memory, and takes 5 KiB for a backend with traffic and nothing for an idle one.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use fleet_rules::{BackendName, BreakerPolicy, Timestamp};
use parking_lot::Mutex;
use rampmeter_api::{convert::timestamp, v1};

use super::ReportingContext;
use crate::{
    aggregation::{
        AggregationContext,
        snapshots::{self, BackendSnapshot},
        statistics::SPAN,
    },
    state::{isolation::is_deciding, shutdown::pause},
};

/// The length of history that a graph covers.
pub(crate) const KEPT: Duration = Duration::from_hours(1);

/// The number of points in a graph, one for each [`SPAN`].
const POINTS: usize = (KEPT.as_secs() / SPAN.as_secs()) as usize;

/// The number of backends sampled before yielding to other tasks.
const AT_ONCE: usize = 100;

/// The last hour of statistics for every backend, from which operators' graphs are drawn.
#[derive(Debug, Default)]
pub(crate) struct Graphs(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The times at which points were sampled, oldest first.
    times: VecDeque<Timestamp>,
    /// The graph points of each backend, oldest first. A backend's last point belongs to the last
    /// entry of `times`. If it has fewer points than there are times, the backend was idle at the
    /// earlier times.
    graphs: BTreeMap<BackendName, VecDeque<Point>>,
}

/// The values of a [`v1::GraphPoint`] in field order. Each is stored as the upper 16 bits of an
/// `f32` to save memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Point([u16; 7]);

impl Point {
    /// The graph point of an idle backend, which has no requests and whose breaker would admit all
    /// of them.
    const QUIET: Self = Self([0, 0, 0, 0, (1_f32.to_bits() >> 16) as u16, 0, 0]);

    fn new(figures: [f64; 7]) -> Self {
        // Treat tiny values as zero, because they are rounding errors from the failover plan's
        // shares.
        let figures = figures.map(|figure| if figure > 1e-6 { figure as f32 } else { 0.0 });
        Self(figures.map(|figure| ((figure.to_bits() + 0x8000) >> 16) as u16))
    }

    fn wire(self, time: Timestamp) -> v1::GraphPoint {
        let mut point = v1::GraphPoint {
            time: Some(timestamp(time)),
            ..Default::default()
        };
        [
            point.requests_per_second,
            point.failed_per_second,
            point.refused_per_second,
            point.moved_per_second,
            point.admission,
            point.latency_p50_seconds,
            point.latency_p99_seconds,
        ] = self.0.map(|half| f32::from_bits(u32::from(half) << 16));
        point
    }
}

impl Graphs {
    /// Returns the names of the backends that had any activity in the last hour, sorted.
    pub(crate) fn names(&self) -> Vec<BackendName> {
        self.0.lock().graphs.keys().cloned().collect()
    }

    /// Returns a backend's points from `since` onwards, oldest first.
    pub(crate) fn points(&self, name: &BackendName, since: Timestamp) -> Vec<v1::GraphPoint> {
        let state = self.0.lock();
        let points = state.graphs.get(name).into_iter().flatten().rev();
        let points = points.chain(std::iter::repeat(&Point::QUIET));
        let times = state.times.iter().rev().take_while(|time| **time >= since);
        let mut points: Vec<_> = times
            .zip(points)
            .map(|(time, point)| point.wire(*time))
            .collect();
        points.reverse();
        points
    }

    /// Appends a point to the graph of each listed backend, and removes the graphs of all other
    /// backends.
    fn add(&self, time: Timestamp, points: Vec<(BackendName, Point)>) {
        let state = &mut *self.0.lock();
        push(&mut state.times, time);
        let mut before = std::mem::take(&mut state.graphs);
        for (name, point) in points {
            let mut graph = before.remove(&name).unwrap_or_default();
            if graph.is_empty() && point == Point::QUIET {
                continue;
            }
            graph.reserve_exact(POINTS - graph.len());
            push(&mut graph, point);
            while graph.pop_front_if(|first| *first == Point::QUIET).is_some() {}
            if !graph.is_empty() {
                state.graphs.insert(name, graph);
            }
        }
    }
}

fn push<T>(all: &mut VecDeque<T>, newest: T) {
    if all.len() == POINTS {
        all.pop_front();
    }
    all.push_back(newest);
}

/// Adds a point to every backend's graph at regular intervals, until the process exits.
pub(crate) async fn run(ctx: Arc<ReportingContext>) {
    while pause(ctx.as_ref(), SPAN).await {
        // Add no graph points while the store is unreachable, because the backends' statistics are
        // not updated then.
        let Some(fleet) = ctx.config().filter(|_| is_deciding(ctx.as_ref())) else {
            continue;
        };
        let now = ctx.clock.now();
        let mut points = Vec::new();
        for some in ctx.snapshots.all().chunks(AT_ONCE) {
            points.extend(some.iter().filter_map(|(name, seen)| {
                let policy = fleet.policy(name)?;
                Some((name.clone(), point(ctx.as_ref(), name, seen, policy, now)))
            }));
            tokio::task::yield_now().await;
        }
        ctx.graphs.add(now, points);
    }
}

fn point(
    ctx: &AggregationContext,
    name: &BackendName,
    seen: &BackendSnapshot,
    policy: &BreakerPolicy,
    now: Timestamp,
) -> Point {
    let traffic = snapshots::traffic(&seen.figures, now);
    let service = ctx
        .snapshots
        .services
        .get(name.service())
        .unwrap_or_default();
    let (moved, shed) = service.moved_and_shed(name.region());
    let seconds = |latency: Option<prost_types::Duration>| {
        let latency = latency.and_then(|latency| Duration::try_from(latency).ok());
        latency.unwrap_or_default().as_secs_f64()
    };
    Point::new([
        traffic.requests_per_second,
        traffic.requests_per_second * traffic.failure_rate.unwrap_or_default(),
        traffic.rejected_per_second + shed,
        ctx.statistics.diversions.moved(name, now) + moved,
        if service.steering.drains.contains_key(name.region()) {
            0.0
        } else {
            seen.breaker.admission(policy, None, now)
        },
        seconds(traffic.latency_p50),
        seconds(traffic.latency_p99),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_graph_has_the_last_hour_and_a_quiet_backend_takes_no_memory() {
        let graphs = Graphs::default();
        let name = BackendName::parse("pay/east").unwrap();
        let busy = Point::new([1234.0, 2.0, 0.0, 0.0, 0.5, 0.002, 30.0]);
        let mut step = 0;
        let mut add = |point, times| {
            for _ in 0..times {
                step += 10_000;
                graphs.add(Timestamp::from_millis(step), vec![(name.clone(), point)]);
            }
            graphs.points(&name, Timestamp::default())
        };
        add(Point::QUIET, 2);
        assert_eq!(graphs.names(), []);
        let points = add(busy, 1);
        let figures = |p: &v1::GraphPoint| (p.requests_per_second, p.admission);
        let expected = [(0.0, 1.0), (0.0, 1.0), (1232.0, 0.5)];
        assert_eq!(points.iter().map(figures).collect::<Vec<_>>(), expected);

        assert_eq!(add(busy, 1000).len(), 360);
        let bytes = graphs.0.lock().graphs[&name].capacity() * size_of::<Point>();
        assert!(bytes <= 5 << 10, "{bytes}");
        assert_eq!(add(Point::QUIET, 359)[0].failed_per_second, 2.0);
        add(Point::QUIET, 1);
        assert_eq!(graphs.names(), []);
    }
}
