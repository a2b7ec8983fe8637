//! Turns submitted files into a new revision or a rollout. The files are merged with the active
//! configuration, and the result is checked against the fleet's agents and traffic.

use std::{collections::BTreeSet, sync::Arc};

use fleet_config::{
    ConfigErrors, Kind,
    files::{File, Files},
    model, owners,
    secrets::Sight,
};
use rampmeter_api::v1;

use super::{
    Applied, ApplyError, InUse, Patience, Revision, description::Description, required_features,
    warnings,
};
use crate::{
    aggregation::{AggregationContext, route_usage},
    decisions::{
        DecisionContext,
        rollouts::{
            self,
            intent::Confirmations,
            queue::{Ticket, Wait},
        },
    },
    state::{
        StateContext,
        config::{self, ActiveConfig, in_words, merge, off_runtime, refresh},
        events::Caller,
    },
    store::StoreError,
};

/// The maximum number of times that a configuration change is retried because another change was
/// committed first.
const ATTEMPTS: usize = 20;

/// A request to apply configuration files.
#[derive(Debug, Clone, Default)]
pub(crate) struct Change {
    pub(crate) files: Vec<File>,
    /// Whether `files` holds an earlier revision that is being restored. Such files replace the
    /// active configuration instead of being merged with it.
    pub(crate) is_earlier: bool,
    pub(crate) source: String,
    /// Who makes the change. The actor is empty for files on a control plane's disk.
    pub(crate) caller: Caller,
    /// The revision that must be active for this change to be applied, or 0 to apply the change on
    /// top of any revision.
    pub(crate) expected: u64,
    pub(crate) is_dry_run: bool,
    /// Whether to roll the change out in stages, or `None` to follow the file's `rollout` setting.
    pub(crate) staged: Option<bool>,
    /// The effects that are intended, and therefore cause neither a warning nor a rollback.
    pub(crate) confirmations: Confirmations,
    /// Whether a team is undoing its last change, which needs no stages even if they are required.
    pub(crate) is_team_revert: bool,
    /// The owners (teams) whose services the client may change, or `None` if the client may change
    /// anything.
    pub(crate) only: Option<BTreeSet<String>>,
    pub(crate) patience: Patience,
    /// Whose routes the response may show, or `None` if there is no client to respond to.
    pub(crate) sight: Option<Sight>,
}

#[derive(Debug)]
pub(crate) struct Changed {
    pub(crate) applied: Applied,
    pub(crate) file_warnings: Vec<String>,
    pub(crate) predictions: Vec<v1::PredictedEffect>,
    pub(crate) rollout: Option<v1::Rollout>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("{}", .0.join("; "))]
    Forbidden(Vec<String>),
    #[error("rollout {0} is still running: wait for it to finish, abort it, or skip the stages")]
    Busy(String),
    /// The change has not been applied yet. The number of changes before it in the queue is given.
    #[error("the change is waiting for {0}")]
    Queued(Wait, usize),
    #[error(
        "the change was not applied, because the control plane could not process it within the \
         client's timeout (rampctl: --timeout)"
    )]
    TooSlow,
}

impl From<Wait> for ChangeError {
    fn from(wait: Wait) -> Self {
        Self::Queued(wait, 0)
    }
}

impl From<ConfigErrors> for ChangeError {
    fn from(errors: ConfigErrors) -> Self {
        Self::Apply(errors.into())
    }
}

impl From<StoreError> for ChangeError {
    fn from(error: StoreError) -> Self {
        Self::Apply(error.into())
    }
}

/// Returns the digest of files that make up only part of the fleet's configuration.
pub(super) fn digest_of_parts(files: &[File]) -> String {
    config::digest(&String::from_iter(
        files.iter().map(|file| file.text.as_str()),
    ))
}

impl Change {
    /// Applies the configuration change. If the change consists of teams' partial files and another
    /// change is committed first, the files are merged with the new configuration and applied
    /// again.
    pub(super) async fn process(
        self: &Arc<Self>,
        ctx: &DecisionContext,
        ticket: &Ticket<'_>,
    ) -> Result<Changed, ChangeError> {
        // Process one change at a time, to leave CPU for this replica's other work. Dry runs have
        // their own lock, so they never delay real changes.
        let _turn = ctx.config_locks.changes[usize::from(self.is_dry_run)]
            .lock()
            .await;
        let own = self.clone();
        let files = Arc::new(off_runtime(self.size(), move || Files::parse(&own.files)).await?);
        if let Some(only) = self.only.as_ref().filter(|_| !self.is_earlier) {
            let why = match files.teams() {
                Some(teams) => teams
                    .difference(only)
                    .next()
                    .map(|other| format!("the files belong to {other}")),
                None => Some(
                    "the files must contain the keys `owner` and `services`, and must not \
                     contain `pops`"
                        .to_owned(),
                ),
            };
            why.map_or(Ok(()), |why| Err(ChangeError::Forbidden(vec![why])))?;
        }
        if !files.are_partial() || self.expected != 0 {
            return self.attempt(ctx, &files, ticket).await;
        }
        let mut left = ATTEMPTS;
        loop {
            match self.attempt(ctx, &files, ticket).await {
                Err(ChangeError::Apply(ApplyError::Conflict { .. })) if left > 0 => left -= 1,
                // Another replica keeps committing first. Its queue will run empty.
                Err(ChangeError::Apply(ApplyError::Conflict { .. }))
                    if self.patience.timeout.is_some() =>
                {
                    return Err(Wait::Turn.into());
                }
                done => return done,
            }
        }
    }

    fn size(&self) -> usize {
        self.files.iter().map(|file| file.text.len()).sum()
    }

    async fn attempt(
        self: &Arc<Self>,
        ctx: &DecisionContext,
        files: &Arc<Files>,
        ticket: &Ticket<'_>,
    ) -> Result<Changed, ChangeError> {
        let refreshed = refresh(ctx).await;
        let live = ctx.config();
        let revision = live.as_ref().map_or(0, |live| live.revision);
        let size = self.size() + live.as_ref().map_or(0, |live| live.yaml.len());
        let own = self.clone();
        let parts = files.clone();
        let known = live.clone();
        let has_envoys = self.only.is_some() && has_envoys(ctx);
        let mut next = off_runtime(size, move || {
            let next = own.assemble(&parts, known.as_ref(), has_envoys)?;
            own.check_hazards(known.as_deref(), &next)?;
            Ok::<_, ChangeError>(next)
        })
        .await?;
        refreshed?;
        // Check again whether the fleet file that this replica found on disk at start-up is out of
        // date. The store's configuration history may have been restored since the first check, and
        // may now show that a later revision replaced the file.
        let is_old = |live: &Arc<ActiveConfig>| {
            next.is_on_disk()
                && self.caller.reason == merge::AT_START
                && live.yaml != next.text
                && live.has_run(&next.input_digest)
        };
        if ![0, revision].contains(&self.expected) || live.as_ref().is_some_and(is_old) {
            return Err(ApplyError::Conflict {
                current: revision,
                expected: self.expected,
            }
            .into());
        }
        self.check_required_stages(live.as_deref(), &next.file)?;
        required_features::check(ctx, live.as_ref(), &next.file)?;
        let mut warnings = warnings::all(ctx, live.as_ref(), &next.file, &self.confirmations);
        let teams = files.teams();
        warnings.extend(required_features::ignored_keys(
            ctx,
            &next.file,
            teams.as_ref(),
        ));
        let mut changed = Changed {
            applied: Applied {
                revision,
                changes: Vec::new(),
                applied: false,
                digest: next.input_digest.clone(),
                warnings,
                kept: InUse::default(),
            },
            file_warnings: next.file.warnings.clone(),
            predictions: Vec::new(),
            rollout: None,
        };
        let applied = &mut changed.applied;
        let (public, for_client) = match &live {
            None => (Description::of_first(&next.file), None),
            Some(live) => {
                self.guard_services(ctx, live, &mut next, applied).await?;
                let routes =
                    route_usage::by_route(ctx, live, &ctx.shared_resources.other_replicas());
                let (old, new, own) = (live.file.clone(), next.file.clone(), self.clone());
                off_runtime(size, move || {
                    let describe = |sight: &Sight| {
                        Description::of(&old, &new, &routes, &own.confirmations, sight)
                    };
                    let public = describe(&Sight::PUBLIC);
                    let sight = own.sight.as_ref();
                    let for_client = sight.map(|sight| match public.predictions[..] {
                        [] => Description {
                            changes: old.changes_to(&new, sight),
                            ..public.clone()
                        },
                        _ => describe(sight),
                    });
                    (public, for_client)
                })
                .await
            }
        };
        let for_client = for_client.unwrap_or_else(|| public.clone());
        let warnings = [applied.warnings.clone(), public.warnings].concat();
        applied.changes = for_client.changes;
        applied.warnings.extend(for_client.warnings);
        changed.predictions = for_client.predictions;
        next.changes = in_words(&public.changes);
        if self.is_dry_run || live.as_ref().is_some_and(|live| live.yaml == next.text) {
            return Ok(changed);
        }
        let is_staged = |live: &&Arc<ActiveConfig>| {
            self.staged.unwrap_or(next.file.rollout.is_some())
                && concerns_callers(&live.file, &next.file)
        };
        match live.as_ref().filter(is_staged) {
            Some(live) => {
                changed.rollout = Some(
                    rollouts::begin(
                        ctx,
                        live,
                        next,
                        files.teams().or_else(|| self.only.clone()),
                        (&self.confirmations, &public.predictions),
                        &warnings,
                        ticket,
                    )
                    .await?,
                );
            }
            None => {
                let _turn = match &self.only {
                    Some(owners) => Some(rollouts::exclude_others(ctx, owners, &next).await?),
                    None => None,
                };
                ticket.begin_storing()?;
                applied.revision = next.commit(ctx, live.as_ref(), &warnings).await?;
                applied.applied = true;
            }
        }
        Ok(changed)
    }

    /// Rejects files with a new mistake that opens a door. An earlier revision can always be restored.
    fn check_hazards(
        &self,
        live: Option<&ActiveConfig>,
        next: &Revision,
    ) -> Result<(), ConfigErrors> {
        if self.is_earlier || live.is_some_and(|live| live.has_run(&config::digest(&next.text))) {
            return Ok(());
        }
        next.file.check_hazards(live.map(|live| &*live.file))
    }

    /// Rejects a team's attempt to skip the stages if the active configuration requires them.
    fn check_required_stages(
        &self,
        live: Option<&ActiveConfig>,
        next: &model::Fleet,
    ) -> Result<(), ChangeError> {
        let skips = self.only.is_some() && self.staged == Some(false) && !self.is_team_revert;
        let needs_stages = |live: &ActiveConfig| {
            live.file.rollout.is_some_and(|rollout| rollout.required)
                && concerns_callers(&live.file, next)
        };
        if skips && live.is_some_and(needs_stages) {
            return Err(ChangeError::Forbidden(vec![
                "the fleet file sets rollout.required, so a team cannot skip the stages: apply the \
                 change with --staged, undo your last change with `rampctl revert`, or ask an admin"
                    .to_owned(),
            ]));
        }
        Ok(())
    }

    fn assemble(
        &self,
        files: &Files,
        live: Option<&Arc<ActiveConfig>>,
        has_envoys: bool,
    ) -> Result<Revision, ChangeError> {
        if live.is_none() && files.teams().is_some() {
            return Err(ApplyError::NothingLive.into());
        }
        let (file, text) = files.clone().assemble(
            live.filter(|_| !self.is_earlier)
                .map(|live| live.yaml.as_str()),
        )?;
        let objections = self.only.as_ref().zip(live).map(|(only, live)| {
            let mut all = owners::objections(&live.file, &file, only);
            if has_envoys {
                all.extend(owners::objections_with_envoys(&live.file, &file, only));
            }
            all
        });
        if let Some(objections) = objections.filter(|all| !all.is_empty()) {
            return Err(ChangeError::Forbidden(objections));
        }
        Ok(Revision {
            input_digest: if files.are_partial() {
                digest_of_parts(&self.files)
            } else {
                config::digest(&text)
            },
            file: Arc::new(file),
            text,
            changes: String::new(),
            source: self.source.clone(),
            caller: self.caller.clone(),
        })
    }

    /// Rejects a change that removes a service that still has traffic, unless the operator
    /// overrides this check with `break_glass`. A file from a replica's disk is applied instead of
    /// being rejected, but the service stays in the configuration.
    async fn guard_services(
        &self,
        ctx: &AggregationContext,
        live: &Arc<ActiveConfig>,
        next: &mut Revision,
        applied: &mut Applied,
    ) -> Result<(), ApplyError> {
        let in_use = InUse::dropped(ctx, &live.file, &next.file);
        if in_use.is_empty() || self.caller.broke_glass {
            return Ok(());
        }
        if next.is_on_disk() {
            applied.kept = in_use.clone();
            let without = next.clone();
            let live = live.clone();
            *next = off_runtime(live.yaml.len(), move || {
                in_use
                    .kept_in(without, &live)
                    .ok_or(ApplyError::InUse(in_use))
            })
            .await?;
        } else if self.is_dry_run {
            let why = ApplyError::InUse(in_use);
            applied.warnings.push(format!(
                "{why}: applying it needs break_glass (rampctl: --break-glass)"
            ));
        } else {
            return Err(ApplyError::InUse(in_use));
        }
        Ok(())
    }
}

/// Returns whether an Envoy is connected to any replica.
fn has_envoys(ctx: &StateContext) -> bool {
    let is_envoy = |version: &str| Kind::of(version) == Kind::Envoy;
    ctx.sessions
        .connected()
        .iter()
        .any(|session| is_envoy(&session.who.version))
        || ctx
            .peers
            .agents()
            .iter()
            .any(|(_, agent)| is_envoy(&agent.version))
}

/// Returns whether changing the configuration from `live` to `next` can affect clients' requests. A
/// change that only edits comments, owners or the `rollout` setting, or only adds POPs, cannot
/// affect them and so needs no staged rollout.
fn concerns_callers(live: &model::Fleet, next: &model::Fleet) -> bool {
    let differs = |name| {
        let [old, new] = [live, next].map(|fleet| {
            fleet.services.get(name).cloned().map(|mut service| {
                service.owner = None;
                service
            })
        });
        old != new
    };
    live.route_order != next.route_order
        || live
            .pops
            .iter()
            .any(|(name, pop)| next.pops.get(name) != Some(pop))
        || live.changed_services(next).into_iter().any(differs)
}
