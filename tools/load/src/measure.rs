//! Measures the CPU, memory and messages that the control planes, the agents and the machine used
//! between two points in time.

use std::{
    process,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use crate::{
    control_plane::ControlPlane,
    process::{cpu, machine_cpu, memory},
    report::Section,
    shared::Shared,
};

/// The values of all monotonic counters at one point in time.
#[derive(Debug)]
pub(crate) struct Snapshot {
    at: Instant,
    /// CPU time of each control plane.
    control_planes: Vec<Duration>,
    own: Duration,
    machine: Duration,
    counts: [u64; COUNTED],
}

const COUNTED: usize = 9;

fn counted(shared: &Shared) -> [&AtomicU64; COUNTED] {
    let sums = &shared.sums;
    [
        &sums.requests,
        &sums.reports.messages,
        &sums.sent.messages,
        &sums.sent.bytes,
        &sums.received.messages,
        &sums.received.bytes,
        &sums.wakes,
        &sums.late_wakes,
        &sums.reports.bytes,
    ]
}

impl Snapshot {
    pub(crate) fn new(control_planes: &[ControlPlane], shared: &Shared) -> Self {
        Self {
            at: Instant::now(),
            control_planes: control_planes.iter().map(|one| cpu(one.pid())).collect(),
            own: cpu(process::id()),
            machine: machine_cpu(),
            counts: counted(shared).map(|count| count.load(Relaxed)),
        }
    }

    /// Returns the CPU seconds used since this snapshot by the busiest control plane, by this
    /// program, and by all other processes.
    pub(crate) fn cpu_since(&self, control_planes: &[ControlPlane]) -> [f64; 3] {
        let each = control_planes.iter().zip(&self.control_planes);
        // A control plane that was restarted after the snapshot counts its CPU time from zero.
        let each = each.map(|(one, before)| {
            let now = cpu(one.pid());
            now.checked_sub(*before).unwrap_or(now).as_secs_f64()
        });
        let each: Vec<f64> = each.collect();
        let own = cpu(process::id()).saturating_sub(self.own).as_secs_f64();
        let machine = machine_cpu().saturating_sub(self.machine).as_secs_f64();
        let others = machine - own - each.iter().sum::<f64>();
        [each.into_iter().fold(0.0, f64::max), own, others.max(0.0)]
    }

    /// Returns the numbers of messages that all agents have sent and received since this snapshot.
    pub(crate) fn messages_since(&self, shared: &Shared) -> [f64; 2] {
        let now = counted(shared).map(|count| count.load(Relaxed));
        [2, 4].map(|index| (now[index] - self.counts[index]) as f64)
    }

    /// Adds the fleet's steady-state CPU use, memory and message rates since this snapshot to
    /// `section`.
    pub(crate) fn steady(
        &self,
        control_planes: &[ControlPlane],
        shared: &Shared,
        section: &mut Section,
    ) {
        let seconds = self.at.elapsed().as_secs_f64();
        self.cpu(control_planes, section);
        add_memory(control_planes, section);
        let now = counted(shared).map(|count| count.load(Relaxed));
        let a_second = |index: usize| (now[index] - self.counts[index]) as f64 / seconds;
        let an_agent = |index| a_second(index) / shared.marks.len() as f64;
        section.add(
            "requests_per_second",
            "requests/s of the fleet",
            a_second(0),
        );
        section.add(
            "reports_per_agent",
            "an agent sends: reports/s",
            an_agent(1),
        );
        section.add(
            "report_bytes_per_agent",
            "an agent sends: B/s of reports",
            an_agent(8),
        );
        section.add(
            "messages_up_per_agent",
            "an agent sends: messages/s",
            an_agent(2),
        );
        section.add("bytes_up_per_agent", "an agent sends: B/s", an_agent(3));
        section.add(
            "messages_down_per_agent",
            "an agent gets: messages/s",
            an_agent(4),
        );
        section.add("bytes_down_per_agent", "an agent gets: B/s", an_agent(5));
        let in_sync = shared.sums.in_sync.load(Relaxed);
        section.add("agents_in_sync", "agents in sync", in_sync as f64);
    }

    /// Adds the CPU use of the busiest control plane, of this program and of other processes to
    /// `section`.
    pub(crate) fn cpu(&self, control_planes: &[ControlPlane], section: &mut Section) {
        let seconds = self.at.elapsed().as_secs_f64();
        let [busiest, own, others] = self
            .cpu_since(control_planes)
            .map(|cpu| cpu / seconds * 100.0);
        section.add(
            "control_plane_cpu_percent",
            "control plane: CPU, % of a core",
            busiest,
        );
        section.add(
            "simulation_cpu_percent",
            "simulation: CPU, % of a core",
            own,
        );
        section.add(
            "others_cpu_percent",
            "others on this machine: CPU, % of a core",
            others,
        );
    }

    /// Adds the share of the simulation's timer wake-ups that were late. A high share means that
    /// the measured times are unreliable.
    pub(crate) fn lateness(&self, shared: &Shared, section: &mut Section) {
        let now = counted(shared).map(|count| count.load(Relaxed));
        let [wakes, late] = [6, 7].map(|index| (now[index] - self.counts[index]) as f64);
        let words = "simulation: wake-ups more than 20 ms late, %";
        section.add(
            "simulation_late_percent",
            words,
            late / wakes.max(1.0) * 100.0,
        );
    }
}

/// Adds the highest current and peak memory use among the control planes to `section`.
pub(crate) fn add_memory(control_planes: &[ControlPlane], section: &mut Section) {
    let each = control_planes.iter().map(|one| memory(one.pid()));
    let (now, peak) = each.fold((0.0_f64, 0.0_f64), |(a, b), (x, y)| (a.max(x), b.max(y)));
    section.add(
        "control_plane_memory_mib",
        "control plane: memory, MiB",
        now,
    );
    section.add(
        "control_plane_memory_peak_mib",
        "control plane: memory at its peak, MiB",
        peak,
    );
}
