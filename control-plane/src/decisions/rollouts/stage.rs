//! Tells this replica's agents their part in the current rollouts: which fleet file to test, and
//! whether to report. An agent that takes part in several rollouts gets one file with all of their
//! changes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_config::{Kind, three_way::Document};
use fleet_rules::{
    AgentId, PopId,
    rollout::{Counts, UNAFFECTED},
};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::{
    store::UsageSnapshot,
    v1::{self, RolloutState},
};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    describe::{is_in_background, stage_of},
    documents::Documents,
    plan::{Draft, NoPlan, Plan},
    queue::Queue,
    reports::Reports,
};
use crate::{
    decisions::DecisionContext,
    state::{
        StateContext,
        config::{ActiveConfig, off_runtime},
        sessions::Session,
    },
};

/// The approximate size of the control group at each replica: the agents that stay on the active
/// fleet file and report their results for comparison with the new one.
const COMPARED: usize = 200;

/// The maximum number of services that agents report by route.
const MAX_COMPARED_SERVICES: usize = 500;

/// One replica's in-memory state for the current rollouts.
#[derive(Debug, Default)]
pub(crate) struct Rollouts {
    /// The lock that must be held while changing a rollout.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// Wakes the tasks that serve the agents' streams when an agent's part may have changed.
    pub(crate) changed: watch::Sender<()>,
    /// The queue of real changes and that of dry runs, which therefore never delay each other.
    pub(crate) queues: [Queue; 2],
    pub(super) documents: Arc<Documents>,
    /// Wakes the rollout loop when an agent waits for a fleet file that has not been built.
    pub(super) file_wanted: Notify,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The hash of the active fleet file on which the stages are based.
    base: u64,
    /// A number that changes with the stages. Agents repeat it in their reports.
    generation: u32,
    changed_at: Option<Instant>,
    /// The current stage of each rollout, oldest first.
    stages: Vec<Stage>,
    /// The rollouts that cannot run, by ID.
    stalled: BTreeMap<String, NoPlan>,
    /// The fleet files that add the changes of some rollouts to the active one, by their IDs. The
    /// value is `None` until [`Rollouts::follow`] has built the file.
    combined: BTreeMap<Vec<String>, Option<String>>,
    /// The combined file that was built last, with its parts. The next one usually adds one part.
    last_combined: Option<(Vec<Arc<Draft>>, Arc<Document>)>,
}

#[derive(Debug)]
struct Stage {
    rollout: v1::Rollout,
    plan: Arc<Plan>,
    reports: Reports,
    /// The totals of `reports`, encoded for sharing with other replicas.
    snapshot: Vec<u8>,
    /// The request outcomes with the new and the old file at all replicas, for display.
    shown: [Counts; 2],
}

/// Returns whether an agent of this version can take part in a staged rollout.
pub(super) fn takes_part(version: &str) -> bool {
    Kind::of(version) == Kind::Gateway
}

/// Returns whether an agent belongs to a rollout's stages before the commit.
pub(super) fn is_tested_by(rollout: &v1::Rollout, agent: &AgentId, pop: &PopId) -> bool {
    rollout.agents.iter().any(|name| name == agent.as_str())
        || (rollout.stage > 1 && rollout.pop == pop.as_str())
}

impl Stage {
    fn is(&self, rollout: &v1::Rollout) -> bool {
        let own = &self.rollout;
        (&own.id, stage_of(own), &own.agents, &own.pop)
            == (
                &rollout.id,
                stage_of(rollout),
                &rollout.agents,
                &rollout.pop,
            )
    }

    fn is_tested_by(&self, session: &Session) -> bool {
        self.rollout.is_open() && is_tested_by(&self.rollout, &session.who.agent, &session.who.pop)
    }
}

impl State {
    fn stage(&mut self, rollout: &v1::Rollout) -> Option<&mut Stage> {
        self.stages.iter_mut().find(|stage| stage.is(rollout))
    }

    /// Returns the stage whose plan is still valid for `rollout`. The last stage before a commit
    /// stays in effect until the new revision has reached this replica.
    fn reusable(
        &self,
        rollout: &v1::Rollout,
        live: &ActiveConfig,
    ) -> Option<(v1::Rollout, Arc<Plan>)> {
        let stage = self
            .stages
            .iter()
            .find(|stage| stage.rollout.id == rollout.id)?;
        let is_current = stage.rollout.is_open() && self.base == live.yaml_hash;
        if is_current && rollout.state() == RolloutState::Done && live.revision < rollout.revision {
            return Some((stage.rollout.clone(), stage.plan.clone()));
        }
        ((is_current && rollout.is_open()) || (stage.rollout.is_watched() && rollout.is_watched()))
            .then(|| (rollout.clone(), stage.plan.clone()))
    }

    /// Replaces the stages, and keeps the reports of those that continue. Returns whether the
    /// agents must be told.
    fn replace(&mut self, base: u64, planned: Vec<(v1::Rollout, Arc<Plan>)>) -> bool {
        let mut earlier = std::mem::take(&mut self.stages);
        let mut has_changed =
            std::mem::replace(&mut self.base, base) != base && !planned.is_empty();
        for (rollout, plan) in planned {
            let same = earlier.extract_if(.., |stage| stage.is(&rollout)).next();
            has_changed |= same
                .as_ref()
                .is_none_or(|stage| is_in_background(&stage.rollout) != is_in_background(&rollout));
            self.stages.push(match same {
                Some(stage) => Stage {
                    rollout,
                    plan,
                    ..stage
                },
                None => Stage {
                    rollout,
                    plan,
                    reports: Reports::default(),
                    snapshot: Vec::new(),
                    shown: Default::default(),
                },
            });
        }
        has_changed |= !earlier.is_empty();
        if has_changed {
            self.generation = self.generation.wrapping_add(1);
            self.changed_at = Some(Instant::now());
            self.combined.clear();
        }
        has_changed
    }

    /// Returns the services that agents must report by route, those of the newest rollouts first.
    fn compared_services(&self) -> Vec<String> {
        let stages = self.stages.iter().rev();
        let names = stages.flat_map(|stage| {
            let reach = &stage.plan.scope.reach;
            (reach.changed.iter()).chain(reach.affected.difference(&reach.changed))
        });
        let names = names.take(MAX_COMPARED_SERVICES);
        names.map(ToString::to_string).collect()
    }

    /// Returns the fleet file with the changes of the given rollouts, or `None` if the file still
    /// has to be built.
    fn file_for(&mut self, ids: Vec<String>) -> Option<String> {
        if let [id] = &ids[..]
            && let Some(text) = self.draft(id)?.text()
        {
            return Some(text.to_owned());
        }
        self.combined.entry(ids).or_default().clone()
    }

    fn draft(&self, id: &str) -> Option<Arc<Draft>> {
        self.plan(id)?.draft.clone()
    }

    fn plan(&self, id: &str) -> Option<Arc<Plan>> {
        let stage = self.stages.iter().find(|stage| stage.rollout.id == id);
        stage.map(|stage| stage.plan.clone())
    }
}

/// Returns the fleet file with the changes of all `drafts`, or the index of the first draft that does
/// not fit. `known` is a file that was combined earlier, with its parts.
fn combine(
    drafts: &[Arc<Draft>],
    known: Option<(Vec<Arc<Draft>>, Arc<Document>)>,
) -> Result<(Arc<Document>, String), usize> {
    let known = known.filter(|(parts, _)| {
        parts.len() <= drafts.len() && parts.iter().zip(drafts).all(|(a, b)| Arc::ptr_eq(a, b))
    });
    let (done, mut file) = match known {
        Some((parts, file)) => (parts.len(), file),
        None => (1, drafts[0].document.clone()),
    };
    for (at, draft) in drafts.iter().enumerate().skip(done) {
        file = draft.add_to(file).ok_or(at)?;
    }
    let text = file.write().ok_or(drafts.len() - 1)?;
    Ok((file, text))
}

impl Rollouts {
    /// Returns whether some agents may be running a fleet file that is not the active one.
    pub(crate) fn has_stage(&self) -> bool {
        self.state
            .lock()
            .stages
            .iter()
            .any(|stage| stage.rollout.is_open())
    }

    /// Returns a rollout's plan as of the last call to [`Self::follow`].
    pub(super) fn plan(&self, id: &str) -> Result<Arc<Plan>, NoPlan> {
        let state = self.state.lock();
        match state.stalled.get(id) {
            Some(why) => Err(*why),
            None => state.plan(id).ok_or(NoPlan::Missing),
        }
    }

    /// Records that the agents' parts are about to change, which keeps rollouts from advancing.
    pub(super) fn expect_change(&self) {
        self.state.lock().changed_at = Some(Instant::now());
    }

    /// Returns the time since the agents' parts last changed.
    pub(super) fn unchanged_for(&self) -> Duration {
        self.state
            .lock()
            .changed_at
            .map(|at| at.elapsed())
            .unwrap_or_default()
    }

    /// Updates this replica's stages from the shared rollout records, and notifies the agents'
    /// streams of any change. The calling code must hold [`Self::turn`].
    pub(super) async fn follow(&self, ctx: &DecisionContext) {
        let Some(live) = ctx.config() else { return };
        let mut planned = Vec::new();
        let mut stalled = BTreeMap::new();
        let is_unfinished = |one: &v1::Rollout| one.is_open() || one.is_watched();
        for rollout in super::all(&ctx.journal, |one| {
            is_unfinished(one) || live.revision < one.revision
        }) {
            let reusable = self.state.lock().reusable(&rollout, &live);
            if reusable.is_some() || !is_unfinished(&rollout) {
                planned.extend(reusable);
                continue;
            }
            match Plan::of(ctx, &rollout, &live).await {
                Ok(plan) => planned.push((rollout, Arc::new(plan))),
                Err(why) => {
                    stalled.insert(rollout.id, why);
                }
            }
        }
        self.state.lock().stalled = stalled;
        if self.state.lock().replace(live.yaml_hash, planned) {
            self.changed.send_replace(());
        }
        self.queues.iter().for_each(|queue| queue.follow(ctx));
        if !self.has_stage() {
            self.documents.clear();
            self.state.lock().last_combined = None;
        }
        self.build_combined_files().await;
    }

    /// Builds the combined fleet files that agents are waiting for. If a rollout's change does not
    /// fit with those of older rollouts, that rollout is marked as conflicting.
    async fn build_combined_files(&self) {
        let wanted = Vec::from_iter(
            self.state
                .lock()
                .combined
                .iter()
                .filter(|(_, file)| file.is_none())
                .map(|(ids, _)| ids.clone()),
        );
        for ids in wanted {
            let drafts = ids.iter().map(|id| self.state.lock().draft(id));
            let Some(drafts) = drafts.collect::<Option<Vec<_>>>() else {
                return;
            };
            let known = self.state.lock().last_combined.take();
            let parts = drafts.clone();
            let size = parts.first().map_or(0, |first| first.size());
            let built = off_runtime(size, move || combine(&parts, known)).await;
            let mut state = self.state.lock();
            match built {
                Ok((document, text)) => {
                    state.last_combined = Some((drafts, document));
                    state.combined.insert(ids, Some(text));
                    state.changed_at = Some(Instant::now());
                }
                Err(at) => {
                    state.stalled.insert(ids[at].clone(), NoPlan::Conflict);
                    return;
                }
            }
            self.changed.send_replace(());
        }
    }

    /// Returns the message that tells an agent its part in the current rollouts, or `None` if that
    /// part has not changed. `base` is the hash of the agent's fleet file, and `told` is the last
    /// such message sent to the agent.
    pub(crate) fn news(
        &self,
        ctx: &StateContext,
        session: &Arc<Session>,
        base: u64,
        told: &mut v1::Stage,
    ) -> Option<v1::Stage> {
        let mut state = self.state.lock();
        let mut part = v1::Stage::default();
        let tested = state
            .stages
            .iter()
            .filter(|stage| stage.is_tested_by(session));
        let tested = Vec::from_iter(tested.map(|stage| stage.rollout.id.clone()));
        let is_sampled = || {
            session
                .number
                .is_multiple_of(ctx.sessions.count().div_ceil(COMPARED) as u64)
        };
        if let Some(first) = state.stages.first()
            && state.base == base
            && takes_part(&session.who.version)
            && (!tested.is_empty() || is_sampled())
        {
            part.has_file = !tested.is_empty();
            part.rollout = if part.has_file {
                tested.join(",")
            } else {
                first.rollout.id.clone()
            };
            part.stage = state.generation;
            part.is_background = state
                .stages
                .iter()
                .all(|stage| is_in_background(&stage.rollout));
            // Isolate an agent that tests a new fleet file: it stops reporting the affected
            // backends' outcomes, so that a bad file cannot open breakers for other agents. A
            // fleet's only agent is not isolated, because no other agent needs protection, and the
            // breakers would get no reports at all.
            part.is_isolated = part.has_file
                && ctx
                    .peers
                    .coverage(ctx.clock.now())
                    .0
                    .max(ctx.sessions.count() as u32)
                    > 1;
        }
        if *told == part {
            return None;
        }
        let needs_file = part.has_file && !(told.has_file && told.rollout == part.rollout);
        let yaml = if needs_file {
            let wanted = state.combined.len();
            let file = state.file_for(tested);
            if state.combined.len() > wanted {
                self.file_wanted.notify_one();
            }
            file?
        } else {
            String::new()
        };
        for stage in state.stages.iter_mut().filter(|_| !part.rollout.is_empty()) {
            stage.reports.enrol(session, &stage.rollout);
        }
        told.clone_from(&part);
        if !part.rollout.is_empty() {
            part.compared_services = state.compared_services();
        }
        part.yaml = yaml;
        Some(part)
    }

    /// Records one agent's report on its request outcomes, for every current rollout.
    pub(crate) fn record(&self, live: &ActiveConfig, session: &Session, report: &v1::StageReport) {
        let mut state = self.state.lock();
        if report.stage != state.generation {
            return;
        }
        let plans = |is_wanted: &dyn Fn(&Stage) -> bool| {
            Vec::from_iter(
                state
                    .stages
                    .iter()
                    .filter(|stage| is_wanted(stage))
                    .map(|stage| stage.plan.clone()),
            )
        };
        let tested = plans(&|stage| stage.is_tested_by(session));
        let running = plans(&|stage| !is_in_background(&stage.rollout));
        for Stage {
            plan: own, reports, ..
        } in &mut state.stages
        {
            let others_affect = |plans: &[Arc<Plan>], service: &str| {
                plans
                    .iter()
                    .any(|plan| !Arc::ptr_eq(plan, own) && plan.scope.affects(service))
            };
            reports.record(session, report, |service| {
                if own.scope.affects(service) {
                    (!others_affect(&tested, service)).then_some(service)
                } else {
                    (live.file.services.contains_key(service) && !others_affect(&running, service))
                        .then_some(UNAFFECTED)
                }
            });
        }
    }

    /// Records that an agent shut down cleanly, so that its absence does not count against any
    /// rollout.
    pub(crate) fn note_goodbye(&self, session: &Session) {
        for stage in &mut self.state.lock().stages {
            stage.reports.note_goodbye(session);
        }
    }

    /// Sums the reports of this replica's agents for a rollout's current stage.
    pub(super) fn gather(
        &self,
        ctx: &StateContext,
        rollout: &v1::Rollout,
    ) -> Option<v1::StageSnapshot> {
        let mut state = self.state.lock();
        let stage = state.stage(rollout)?;
        let snapshot = stage.reports.sum(ctx, rollout, &stage.plan.scope);
        stage.snapshot = snapshot.encode_to_vec();
        Some(snapshot)
    }

    /// Adds the queued changes, and the totals that `gather` last computed, to this replica's message
    /// for other replicas.
    pub(crate) fn share(&self, usage: &mut UsageSnapshot) {
        self.queues[0].share(usage);
        let state = self.state.lock();
        usage
            .rollouts
            .extend(state.stages.iter().map(|stage| stage.snapshot.clone()));
        if let Some(oldest) = state.stages.iter().find(|stage| stage.rollout.is_open()) {
            usage.stage.clone_from(&oldest.snapshot);
        }
    }

    /// Keeps the request outcomes with the `new` and the `old` file for display.
    pub(super) fn show(&self, rollout: &v1::Rollout, new: Counts, old: Counts) {
        if let Some(stage) = self.state.lock().stage(rollout) {
            stage.shown = [new, old];
        }
    }

    pub(super) fn add_counts(&self, rollout: &mut v1::Rollout) {
        if let Some(stage) = self.state.lock().stage(rollout) {
            let counts = stage.shown.map(|counts| Some(counts.into()));
            match &mut rollout.watch {
                Some(watch) => [watch.after, watch.before] = counts,
                None => [rollout.staged, rollout.others] = counts,
            }
        }
    }
}
