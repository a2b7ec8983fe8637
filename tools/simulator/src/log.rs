//! Records what the control plane and the agents log during a run, with timestamps in simulation
//! time.

use std::{
    fmt::{self, Write},
    sync::{Arc, OnceLock},
};

use fleet_rules::rules::simulation::{self, Decisions};
use parking_lot::Mutex;
use tokio::task::spawn_local;
use tracing::{
    Dispatch, Event, Level, Subscriber,
    field::Field,
    span::{Attributes, Id},
    subscriber::{DefaultGuard, NoSubscriber},
};
use tracing_subscriber::{
    Layer,
    filter::LevelFilter,
    layer::{Context, SubscriberExt},
    registry::LookupSpan,
};

use crate::model::Clock;

/// The seconds that one row of a timeline covers.
pub(crate) const STEP: f64 = 2.5;

/// The name of the tracing span around all of an agent's work. The span's only field is the agent's
/// name.
pub(crate) const AGENT: &str = "agent";

/// The start of a line that quotes `rampctl explain`.
pub(crate) const EXPLAIN: &str = "explain: ";

/// The log fields that are omitted because they do not help someone reading a single run.
const LEFT_OUT: [&str; 5] = ["epoch", "revision", "kind", "instance", "address"];

/// One log line.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Line {
    pub(crate) at: f64,
    /// The name of the agent that logged the line, or `None` for the control plane.
    pub(crate) agent: Option<String>,
    pub(crate) message: String,
    /// The line's fields, each formatted as ` key=value`.
    pub(crate) fields: String,
}

impl Line {
    /// Returns whether the simulator wrote this line, to quote `rampctl explain`.
    pub(crate) fn is_explanation(&self) -> bool {
        self.message.starts_with(EXPLAIN)
    }
}

/// The log lines and decisions of one run, starting at its first request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Log {
    lines: Arc<Mutex<Vec<Line>>>,
    /// The rules' decisions in each [`STEP`].
    decisions: Arc<Mutex<Vec<Decisions>>>,
}

impl Log {
    /// Records what this thread logs, until the guard is dropped.
    pub(crate) fn record(&self, clock: Clock) -> DefaultGuard {
        // Register a second subscriber. With only one, tracing disables a log statement for all
        // threads if a thread without a subscriber reaches it first.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(NoSubscriber::new()));
        let recorder = Recorder(self.clone(), clock).with_filter(LevelFilter::from(Level::INFO));
        tracing::subscriber::set_default(tracing_subscriber::registry().with(recorder))
    }

    pub(crate) fn lines(&self) -> Vec<Line> {
        self.lines.lock().clone()
    }

    /// Spawns a task that notes which rules have decided in each step.
    pub(crate) fn count_decisions(&self, clock: Clock) {
        let steps = self.decisions.clone();
        spawn_local(async move {
            clock.reach(0.0).await;
            let mut before = simulation::decisions();
            for step in 1..u32::MAX {
                clock.reach(f64::from(step) * STEP).await;
                let all = simulation::decisions();
                let new = all
                    .iter()
                    .map(|(rule, count)| (*rule, count - before.get(rule).unwrap_or(&0)));
                steps
                    .lock()
                    .push(new.filter(|(_, count)| *count > 0).collect());
                before = all;
            }
        });
    }

    /// Returns the decisions of the step with this index.
    pub(crate) fn decisions_in(&self, step: usize) -> Decisions {
        self.decisions.lock().get(step).cloned().unwrap_or_default()
    }
}

struct Recorder(Log, Clock);

struct AgentName(String);

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if let Some(span) = context.span(id).filter(|span| span.name() == AGENT) {
            let mut name = String::new();
            attributes.record(&mut |_: &Field, value: &dyn fmt::Debug| name = format!("{value:?}"));
            span.extensions_mut().insert(AgentName(name));
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let Self(Log { lines, .. }, clock) = self;
        let at = clock.now();
        if at < 0.0 {
            return;
        }
        let mut spans = context.event_scope(event).into_iter().flatten();
        let agent = spans.find_map(|span| Some(span.extensions().get::<AgentName>()?.0.clone()));
        let mut message = String::new();
        let mut fields = String::new();
        event.record(
            &mut |field: &Field, value: &dyn fmt::Debug| match field.name() {
                "message" => message = format!("{value:?}"),
                name if LEFT_OUT.contains(&name) => {}
                name => drop(write!(fields, " {name}={value:?}")),
            },
        );
        let line = Line {
            at,
            agent,
            message,
            fields,
        };
        lines.lock().push(line);
    }
}
