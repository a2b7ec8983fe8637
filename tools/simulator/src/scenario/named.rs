//! Named scenarios for common situations.

use anyhow::Context;

use super::{
    Scenario,
    mishaps::{Interruption, Process, ProcessFault, StoreFault},
    partial::{Partial, Scope, Symptom},
    trouble::{Fault, Trouble, Who},
};

const FOR_GOOD: f64 = f64::INFINITY;

/// The named scenarios: each has a name, a description, and the settings that differ from the
/// defaults.
pub(crate) const NAMED: &[(&str, &str, &str)] = &[
    ("healthy", "nothing happens", ""),
    (
        "heavy",
        "healthy, with a heavy tail of latencies",
        "requests=tail",
    ),
    (
        "polls",
        "healthy, and eight workers wait for tasks with long polls",
        "requests=site rate=10 pollers=8 deadline=10 warm=0 end=40",
    ),
    (
        "lull",
        "like polls, and no task arrives for 15 s",
        "requests=site rate=10 pollers=8 deadline=10 warm=0 end=45",
    ),
    (
        "workers",
        "like polls, and 24 more workers join",
        "requests=site rate=10 pollers=8 deadline=10 warm=0 end=45",
    ),
    (
        "cache",
        "cache hits fall from 97 to 10 %",
        "requests=cached",
    ),
    ("gc", "an endpoint pauses for 1.5 s every 20 s", "end=65"),
    ("cold", "east is ten times as slow for 15 s", "end=70"),
    (
        "flash",
        "a crowd of three times the capacity for 20 s",
        "rate=18 cap=30 scale=4.5 end=75",
    ),
    (
        "fits",
        "a crowd that fills 85 % of the capacity",
        "rate=13 cap=60 scale=4.5 end=50",
    ),
    (
        "spikes",
        "bursts of 1.5 s that the queue absorbs",
        "rate=15 cap=40 scale=4.5 end=65",
    ),
    (
        "autoscale",
        "demand outgrows east, which doubles 15 s later",
        "rate=18 cap=30 scale=4.5 end=75",
    ),
    (
        "scaleout",
        "demand outgrows two endpoints, and six more start 15 s later",
        "requests=even scale=4 endpoints=8 cap=40 rate=6 deadline=5 priorities=1 end=50",
    ),
    ("errors", "a fifth of east's requests fails for 5 s", ""),
    ("blip", "east fails altogether for 1.5 s", "end=70"),
    (
        "db",
        "a database behind all regions fails for 10 s",
        "end=70",
    ),
    ("dead", "east fails for good", "end=45"),
    ("hang", "east stands still for 20 s", "end=70"),
    ("pod", "one of east's endpoints fails for good", "end=50"),
    (
        "crash",
        "one of east's endpoints dies with requests of 1 s in flight, and is back after 2 s",
        "requests=even scale=10 deadline=10 end=25",
    ),
    (
        "url",
        "one URL, 15 % of the requests, answers 503",
        "end=65",
    ),
    (
        "abuse",
        "three callers get 429 from the backend's own limiter",
        "rate=20 end=55",
    ),
    (
        "mistakes",
        "one new caller sends six times the traffic, and gets 500 in every region",
        "requests=completions rate=1 endpoints=1 regions=2 deadline=30 warm=20 end=50",
    ),
    (
        "llm",
        "calls of 2 to 20 s; peak is the rate from 30 s after the warm-up",
        "requests=chat rate=10 deadline=25 warm=10 end=70",
    ),
    (
        "trace",
        "recorded rates of calls of 0.7 s",
        "requests=completions rate=10 cap=25 deadline=15 warm=10 end=90",
    ),
    ("batch", "a batch client joins with requests of 3 s", ""),
    (
        "storm",
        "east stalls for 3 s, and callers retry twice",
        "rate=20 cap=30 scale=2 deadline=1.5 retries=2 end=70",
    ),
    (
        "story",
        "latency follows the load: 100 ms, 500 ms, 2 s",
        "requests=even rate=15 knee=20 deadline=1.5 end=75",
    ),
    (
        "route",
        "one POP gets 100 ms further from every region",
        "end=120",
    ),
    ("hole", "no packet reaches east for 20 s", "end=70"),
    (
        "away",
        "no packet reaches the control plane for 40 s",
        "end=70",
    ),
    (
        "over",
        "twice the capacity for two minutes, and callers wait 30 s",
        "rate=12 cap=20 scale=3 deadline=30 priorities=1 end=145",
    ),
    (
        "slowdb",
        "a database slows from 100 ms to 500 ms to 2 s; the workers suffice up to 0.3 s",
        "requests=even rate=30 cap=90 deadline=30 priorities=1 end=80",
    ),
    (
        "again",
        "an overload ends 15 s before the scored time, to be combined with a second one",
        "requests=even rate=30 cap=60 scale=1 deadline=10 priorities=1 warm=45 end=70",
    ),
    (
        "resize",
        "east gets twice the workers 5 s before the scored time",
        "",
    ),
    (
        "restart",
        "the control plane restarts 20 s after the warm-up",
        "",
    ),
    ("rollout", "new agents take over 20 s after the warm-up", ""),
    (
        "fresh",
        "new agents take over 3 s before the warm-up ends",
        "",
    ),
    (
        "site",
        "12 agents of 16 cores serve 40 paths, and one of east's six endpoints fails for 40 s",
        "agents=12 cores=16 pops=4 regions=2 far=0 endpoints=6 requests=site paths=40 rate=50 \
         deadline=10 warm=45 end=85",
    ),
    (
        "day",
        "a healthy site with 50 endpoints, 1 % errors and a rolling deployment every 3 minutes",
        "agents=12 cores=16 pops=4 regions=2 endpoints=50 requests=site paths=3000 names=0.3 \
         rate=50 deadline=10 warm=0 end=600",
    ),
    (
        "deploy",
        "eight endpoints at 55 % load are replaced two at a time, and start four times slower",
        "requests=even scale=2 endpoints=8 cap=80 rate=44 cold=4 warm=20 end=80",
    ),
    (
        "scaledown",
        "half of the endpoints stop, and discovery shows that 3 s later",
        "requests=even scale=2 endpoints=8 cap=80 rate=25 end=40",
    ),
    (
        "unequal",
        "healthy, and one endpoint has a fifth of the workers of each other one",
        "requests=even scale=4 endpoints=4 unequal=0.2 cap=40 rate=28 end=45",
    ),
    (
        "failback",
        "east is down for 15 s, and returns six times slower",
        "requests=even scale=2 regions=2 endpoints=4 cap=80 rate=40 cold=6 warms=100 checks=1 end=100",
    ),
    (
        "tenant",
        "users are sticky, and all requests of one further user fail at every endpoint",
        "requests=fixed paths=4 sticky=1 endpoints=4 rate=40 warm=6 end=30",
    ),
    (
        "uploads",
        "healthy, and a third of the writes take 8 s to upload",
        "requests=site rate=10 uploads=0.3 upload=8 end=50",
    ),
    (
        "queries",
        "healthy, and one request in ten needs 40 times the work of others on its path",
        "requests=site expensive=0.1 expense=40 rate=10 cap=25 deadline=20 end=50",
    ),
    (
        "stateful",
        "healthy, and the standby lacks what users write to east",
        "requests=site regions=2 own_state=0.3 rate=20 end=45",
    ),
    (
        "crashloop",
        "all six endpoints crash, and crash again whenever they hold more than 16 requests",
        "requests=even scale=2.5 endpoints=6 cap=48 rate=32 holds=16 checks=1 deadline=5 end=75",
    ),
    (
        "poison",
        "every 20 s, a request crashes its endpoint for 10 s",
        "requests=even scale=2 endpoints=6 cap=60 rate=30 checks=1 end=60",
    ),
    (
        "unready",
        "one endpoint lacks its data, fails its health checks and responds with 404",
        "requests=even scale=1.5 endpoints=4 cap=53 rate=20 checks=1 deadline=10 warm=5 end=45",
    ),
    (
        "reports",
        "healthy, and slow reports join quick pages until the workers are 41 % busy",
        "requests=fixed scale=8 endpoints=4 cap=400 rate=5 deadline=10 end=65",
    ),
    (
        "scanner",
        "a scanner with 24 addresses provokes 500s on a quiet site",
        "requests=even endpoints=2 cap=80 rate=0.5 deadline=10 warm=70 end=130",
    ),
    (
        "node",
        "two of six endpoints die with requests of 2 s in flight",
        "requests=site scale=50 regions=2 endpoints=6 deadline=20 warm=20 end=45",
    ),
    (
        "watchers",
        "four endpoints restart in turn, and cut the streams of 120 clients",
        "regions=2 endpoints=4 rate=15 watchers=120 end=75",
    ),
    (
        "replicas",
        "three replicas share a store, as in production",
        THREE,
    ),
    ("roll", "three replicas restart one after another", THREE),
    (
        "kill",
        "the first of three replicas is killed, and starts again 10 s later",
        THREE,
    ),
    (
        "freeze",
        "the first of three replicas is frozen for 10 s",
        THREE,
    ),
    (
        "down",
        "all three replicas are killed, and start again 10 s later",
        THREE,
    ),
    (
        "failover",
        "the store of three replicas fails over in 4 s, and loses a second of writes",
        THREE,
    ),
    (
        "cut",
        "the first of three replicas cannot reach the store for 30 s",
        THREE,
    ),
    (
        "timeouts",
        "a fifth of three replicas' calls to the store time out for 30 s",
        THREE,
    ),
    (
        "lag",
        "the store of three replicas takes 150 ms longer for 30 s",
        THREE,
    ),
];

/// The settings of the production layout.
const THREE: &str = "replicas=3 agents=6 pops=3";

fn troubles(name: &str) -> Vec<Trouble> {
    let errors = |share| Fault::Errors { share, status: 500 };
    let crowd = |peak| Fault::Crowd { peak };
    let down = |spread| Fault::Down {
        scope: Scope::Region,
        spread,
    };
    let replica = |nth, how| {
        let of = Process::Replica;
        Fault::Process(ProcessFault { of, nth, how })
    };
    let store = |fault, lasts| vec![Fault::Store(fault).lasting(lasts).after(15.0)];
    match name {
        "roll" => Vec::from_iter((0..3).map(|nth| {
            let restart = replica(nth, Interruption::Restart).lasting(1.0);
            restart.after(15.0 + 4.0 * nth as f64)
        })),
        "kill" => vec![replica(0, Interruption::Kill).lasting(10.0).after(15.0)],
        "freeze" => vec![replica(0, Interruption::Freeze).lasting(10.0).after(15.0)],
        "down" => Vec::from_iter(
            (0..3).map(|nth| replica(nth, Interruption::Kill).lasting(10.0).after(15.0)),
        ),
        "failover" => store(StoreFault::Failover { loses: 1.0 }, 4.0),
        "cut" => store(StoreFault::Cut { nth: 0 }, 30.0),
        "timeouts" => store(StoreFault::Timeouts { share: 0.2 }, 30.0),
        "lag" => store(StoreFault::Slow { extra: 0.15 }, 30.0),
        "lull" => vec![Fault::Lull.lasting(15.0).after(15.0)],
        "workers" => vec![Fault::Pollers { more: 24 }.lasting(FOR_GOOD).after(15.0)],
        "cache" => vec![Fault::CacheMisses { hits: 0.1 }.lasting(25.0).everywhere()],
        "gc" => vec![
            Fault::Pauses {
                pause: 1.5,
                who: Who::One,
            }
            .lasting(FOR_GOOD),
        ],
        "cold" => vec![Fault::Slow { times: 10.0 }.lasting(15.0)],
        "flash" => vec![crowd(90.0).lasting(20.0)],
        "fits" => vec![crowd(51.0).lasting(20.0)],
        "spikes" => vec![
            Fault::Spikes {
                peak: 80.0,
                each: 1.5,
            }
            .lasting(FOR_GOOD),
        ],
        "autoscale" => vec![
            crowd(48.0).lasting(FOR_GOOD),
            Fault::Resize { times: 2.0 }.lasting(FOR_GOOD).after(15.0),
        ],
        "scaleout" => vec![
            crowd(35.0).lasting(FOR_GOOD),
            Fault::ScaleOut { from: 2 }.lasting(FOR_GOOD).after(15.0),
        ],
        "errors" => vec![errors(0.2).lasting(5.0)],
        "blip" => vec![errors(1.0).lasting(1.5)],
        "db" => vec![errors(1.0).lasting(10.0).everywhere()],
        "dead" => vec![errors(1.0).lasting(FOR_GOOD)],
        "hang" => vec![Fault::Hang.lasting(20.0)],
        "pod" => vec![
            Fault::BadEndpoint {
                share: 1.0,
                status: 500,
            }
            .lasting(FOR_GOOD),
        ],
        "crash" => vec![Fault::Crash.lasting(2.0)],
        "url" => vec![Fault::BadUrl { status: 503 }.lasting(40.0).everywhere()],
        "abuse" => vec![
            Fault::Abuse {
                callers: 3,
                rate: 20.0,
                retry_after: 1,
            }
            .lasting(30.0)
            .everywhere(),
        ],
        "mistakes" => vec![
            Fault::Mistakes {
                rate: 6.0,
                status: 500,
            }
            .lasting(25.0)
            .everywhere(),
        ],
        "llm" => vec![crowd(10.0).lasting(FOR_GOOD).after(30.0)],
        "trace" => vec![
            Fault::Trace {
                rates: Vec::new(),
                times: 1.0,
            }
            .lasting(FOR_GOOD),
        ],
        "batch" => vec![
            Fault::Batch {
                rate: 10.0,
                takes: 3.0,
            }
            .lasting(30.0),
        ],
        "storm" => vec![Fault::Hang.lasting(3.0)],
        "story" => vec![
            crowd(35.0).lasting(15.0),
            crowd(50.0).lasting(20.0).after(15.0),
        ],
        "route" => vec![Fault::Route { extra: 0.1 }.lasting(FOR_GOOD).everywhere()],
        "hole" => vec![Fault::BlackHole.lasting(20.0)],
        "away" => vec![Fault::PlaneUnreachable.lasting(40.0)],
        "over" => vec![crowd(40.0).lasting(120.0)],
        "slowdb" => vec![
            Fault::Slow { times: 5.0 }.lasting(15.0),
            Fault::Slow { times: 20.0 }.lasting(35.0).after(15.0),
        ],
        "again" => vec![crowd(120.0).lasting(18.0).after(-33.0)],
        "resize" => vec![Fault::Resize { times: 2.0 }.lasting(FOR_GOOD).after(-5.0)],
        "restart" => vec![Fault::PlaneRestart.lasting(0.0).after(20.0)],
        "rollout" => vec![Fault::NewAgents.lasting(0.0).after(20.0)],
        "fresh" => vec![Fault::NewAgents.lasting(0.0).after(-3.0)],
        "site" => vec![
            Fault::Partial(Partial {
                scope: Scope::Pod,
                symptom: Symptom::Errors,
                share: 1.0,
                urls: 0,
                writes: false,
            })
            .lasting(40.0),
        ],
        "day" => vec![
            errors(0.01).lasting(FOR_GOOD).everywhere(),
            Fault::Deployments { every: 180.0 }
                .lasting(FOR_GOOD)
                .after(30.0)
                .everywhere(),
        ],
        "deploy" => vec![
            Fault::Replacement {
                at_once: 2,
                step: 10.0,
            }
            .lasting(0.0),
        ],
        "scaledown" => vec![
            Fault::ScaleDown { to: 4, lag: 3.0 }
                .lasting(FOR_GOOD)
                .everywhere(),
        ],
        "failback" => vec![down(0.0).lasting(15.0)],
        "tenant" => vec![
            Fault::Mistakes {
                rate: 2.0,
                status: 500,
            }
            .lasting(FOR_GOOD)
            .everywhere(),
        ],
        "crashloop" => vec![down(0.6).lasting(14.0)],
        "poison" => vec![Fault::Poison { every: 20.0 }.lasting(FOR_GOOD)],
        "unready" => vec![Fault::Unready { share: 0.8 }.lasting(FOR_GOOD)],
        "reports" => vec![
            Fault::Reports {
                rate: 16.0,
                takes: 1.6,
            }
            .lasting(FOR_GOOD),
        ],
        "scanner" => vec![
            Fault::Scan {
                rate: 8.0,
                addresses: 24,
                guesses: true,
            }
            .lasting(FOR_GOOD)
            .everywhere(),
        ],
        "node" => vec![
            Fault::Down {
                scope: Scope::Zone,
                spread: 0.0,
            }
            .lasting(FOR_GOOD),
        ],
        "watchers" => vec![Fault::Restarts { step: 15.0 }.lasting(45.0)],
        _ => Vec::new(),
    }
}

/// Builds a scenario that combines the faults of all `names`, which are joined by `+`. Where their
/// settings conflict, the first name wins.
pub(super) fn scenario(names: &str) -> anyhow::Result<Scenario> {
    let mut scenario = Scenario::default();
    for name in names.rsplit('+') {
        let found = NAMED.iter().find(|(known, ..)| *known == name);
        let unknown = || format!("no scenario is named {name:?}: `worlds list` has the names");
        let (.., settings) = found.with_context(unknown)?;
        for setting in settings.split_whitespace() {
            scenario.set(setting)?;
        }
        scenario.troubles.splice(..0, troubles(name));
    }
    Ok(scenario)
}

/// The scenarios that `worlds table` prints: first those in which a gateway might harm clients,
/// then those in which it should make no difference, and last those in which it should help.
pub(crate) const TABLE: &[&str] = &[
    "pod status=503",
    "abuse abusers=1 retry_after=0",
    "abuse",
    "abuse regions=2",
    "url",
    "url regions=2",
    "errors status=503 lasts=30",
    "batch",
    "cold",
    "cold cap=150",
    "llm peak=25 warm=30 after=10 end=80",
    "blip regions=2 cap=45 west=0.3 scale=3",
    "blip regions=2 cap=45 west=0.3 scale=3 tell=1",
    "blip regions=2 cap=45 west=0.5 scale=3",
    "blip regions=2 active=1 cap=40 rate=50 scale=3",
    "gc who=all pause=2 regions=2 cap=50 scale=2 west=0.3",
    "errors share=0.3 lasts=45 regions=2 cap=45 west=0.3 scale=3",
    "blip",
    "db",
    "db regions=2",
    "errors share=0.6 lasts=30",
    "storm retries=0 lasts=6 rate=24",
    "autoscale deadline=10",
    "autoscale cancel=1 queue=10",
    "flash cancel=1 queue=10",
    "healthy",
    "heavy",
    "fits",
    "llm",
    "gc",
    "gc who=all",
    "gc who=all regions=2",
    "cache",
    "cache regions=2",
    "spikes",
    "spikes regions=2",
    "cold regions=2",
    "batch regions=2",
    "hang regions=2 both=1 lasts=10",
    "storm",
    "dead regions=2",
    "storm regions=2",
    "flash",
    "flash regions=2",
    "flash peak=40 lasts=10",
    "flash peak=40 lasts=10 regions=2",
    "hang regions=2",
    "pod",
    "autoscale",
    "autoscale regions=2",
    "over",
    "slowdb",
    "story",
    "story regions=2",
    "errors share=0.3 lasts=30 regions=2",
    "blip regions=2",
];
