//! The plain proxy model, extended with HAProxy's log lines and agent checks. The servers follow
//! docs/guides/haproxy.md: the first region, the other regions as backups, and an extra server for
//! each backup region that is used during ramps.

use std::{
    cell::Cell,
    net::{IpAddr, Ipv4Addr},
    rc::Rc,
    time::Duration,
};

use control_plane::simulation::HaProxyPorts;
use tokio::{
    sync::oneshot,
    task::spawn_local,
    time::{Instant, sleep, timeout},
};

use super::{draw, starting_with};
use crate::{
    gateways::{links::Links, plain::Plain, rampmeter::start_replica},
    model::{
        backends::Backends,
        callers::{Answer, Gateways},
    },
    scenario::{Instance, REGIONS, SERVICE, calls::Call, map::plane_is_back},
};

/// The interval between agent checks (HAProxy's `agent-inter`).
const CHECK_EVERY: Duration = Duration::from_millis(500);

pub(in crate::gateways) struct HaProxys {
    model: Plain,
    all: Vec<Rc<HaProxy>>,
}

struct HaProxy {
    backends: Rc<Backends>,
    links: Links,
    ports: HaProxyPorts,
    agent: usize,
    /// The weights of each region's normal server and ramp server, in this proxy's region order. A
    /// weight of 0 means that the server is down.
    weights: Vec<[Cell<f64>; 2]>,
}

/// A guard that sends a request's log line when dropped, even if the client disconnects.
struct Logged<'a> {
    haproxy: &'a HaProxy,
    began: Instant,
    last: &'a Cell<Option<Instance>>,
    /// The HTTP status and HAProxy's termination state for the log line.
    end: (i32, &'static str),
}

impl HaProxys {
    pub(in crate::gateways) async fn start(backends: &Rc<Backends>) -> anyhow::Result<Self> {
        let (replica, links) = start_replica(backends).await?;
        let scenario = &backends.stage.scenario;
        let senders = (0..scenario.pops).map(|pop| format!("pop{pop}=10.{pop}.0.0/16").parse());
        let ports = replica.haproxys(
            senders
                .collect::<Result<_, String>>()
                .map_err(anyhow::Error::msg)?,
        );
        let start = |agent| {
            let weights = (0..scenario.regions)
                .map(|_| [100.0, 0.0].map(Cell::new))
                .collect();
            let haproxy = Rc::new(HaProxy {
                backends: backends.clone(),
                links: links.clone(),
                ports: ports.clone(),
                agent,
                weights,
            });
            for (at, is_ramp) in (0..scenario.regions)
                .flat_map(|at| [(at, false), (at, true)])
                .filter(|line| *line != (0, true))
            {
                spawn_local(haproxy.clone().check(
                    at,
                    is_ramp,
                    CHECK_EVERY.mul_f64(fastrand::f64()),
                ));
            }
            haproxy
        };
        Ok(Self {
            model: Plain::new(backends),
            all: (0..scenario.agents).map(start).collect(),
        })
    }
}

impl HaProxy {
    /// Returns this HAProxy's source address, or `None` while the control plane is unreachable.
    fn sender(&self) -> Option<IpAddr> {
        let scenario = &self.backends.stage.scenario;
        let now = self.backends.now();
        let address =
            Ipv4Addr::from_bits((10 << 24 | scenario.pop_of(self.agent) << 16 | self.agent) as u32);
        (plane_is_back(scenario, now) <= now).then_some(address.into())
    }

    async fn check(self: Rc<Self>, at: usize, is_ramp: bool, first_after: Duration) {
        let region = REGIONS[self.backends.stage.order(self.agent)[at]];
        let question = format!("{SERVICE}/{region}{}", if is_ramp { ".ramp" } else { "" });
        let mut configured = 100_u8.into();
        sleep(first_after).await;
        loop {
            let (answer, answered) = oneshot::channel();
            if let Some(from) = self.sender() {
                let wires = self.links.wires.clone();
                let ports = self.ports.clone();
                let agent = self.agent;
                let question = question.clone();
                self.links.wires.post(agent, move || {
                    let line = ports.check(from, &question);
                    wires.post(agent, move || drop(answer.send(line)));
                });
            }
            if let Ok(Ok(Some(line))) = timeout(2 * CHECK_EVERY, answered).await {
                let percent = line
                    .split_whitespace()
                    .find_map(|word| word.strip_suffix('%')?.parse().ok());
                configured = percent.unwrap_or(configured);
                self.weights[at][usize::from(is_ramp)].set(if line.contains("up") {
                    configured
                } else {
                    Default::default()
                });
            }
            sleep(CHECK_EVERY).await;
        }
    }
}

impl Drop for Logged<'_> {
    fn drop(&mut self) {
        let Some((from, instance)) = self.haproxy.sender().zip(self.last.get()) else {
            return;
        };
        let took = self.began.elapsed().as_millis();
        let (status, state) = self.end;
        let ports = self.haproxy.ports.clone();
        let line = format!(
            "{SERVICE}/{} {status} {took} {took} {state} 0 upload=1/1",
            REGIONS[instance.region]
        );
        self.haproxy
            .links
            .wires
            .post(self.haproxy.agent, move || ports.log(from, &line));
    }
}

impl Gateways for HaProxys {
    async fn ask(&self, call: &Call) -> Answer {
        let haproxy = &*self.all[call.agent];
        let weights = &haproxy.weights;
        let active = weights
            .iter()
            .enumerate()
            .map(|(at, lines)| lines[usize::from(at > 0)].get());
        let backup = || weights.iter().position(|lines| lines[0].get() > 0.0);
        let at = draw(&Vec::from_iter(active))
            .or_else(backup)
            .unwrap_or_default();
        let order = starting_with(haproxy.backends.stage.order(call.agent), at);
        let last = Cell::new(None);
        let mut logged = Logged {
            haproxy,
            began: Instant::now(),
            last: &last,
            end: (-1, "CH"),
        };
        let answer = self.model.ask_in(call, &order, &last).await;
        logged.end = match answer {
            Answer::From { status, .. } => (status.into(), "--"),
            Answer::Refused | Answer::Broken | Answer::Late | Answer::Unsent => (502, "SH"),
        };
        answer
    }
}
