//! Sets and drops the candidate configuration. A candidate is validated like a file that is being
//! applied, and stored in the same record as the active configuration, but it has no effect on
//! traffic.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use fleet_config::secrets::Sight;
use fleet_config::{
    files::{File, Files},
    model,
};
use fleet_rules::BackendName;
use prost::Message;
use rampmeter_api::v1;

use super::{Applied, ApplyError, InUse, commit::by};
use crate::{
    state::{
        StateContext,
        config::{self, ActiveConfig, CandidateConfig, in_words, off_runtime, refresh, sync},
        events::{self, Caller},
        store_calls,
    },
    store::{self, ConfigRecord, PutConfig},
};

/// The maximum number of missing or added backends that the error names when a candidate's backends
/// differ from those of the active configuration.
const NAMED: usize = 5;

/// Sets the candidate configuration, which is evaluated but not enforced, and replaces any previous
/// candidate. Fails unless revision `expected` is active; pass 0 to skip that check.
pub(crate) async fn set_candidate(
    ctx: &StateContext,
    yaml: &str,
    source: &str,
    caller: impl Into<Caller>,
    expected: u64,
    validate_only: bool,
) -> Result<Applied, ApplyError> {
    let caller: Caller = caller.into();
    let files = [File::new("the file", yaml)];
    refresh(ctx).await?;
    let live = ctx.config().ok_or(ApplyError::NothingLive)?;
    if expected != 0 && expected != live.revision {
        return Err(ApplyError::Conflict {
            current: live.revision,
            expected,
        });
    }
    let known = live.clone();
    let read = move || {
        let (file, text) = Files::parse(&files)?.assemble(Some(&known.yaml))?;
        check_backends(&known.file, &file).map(|()| {
            (
                known.file.changes_to(&file, &Sight::PUBLIC),
                Arc::new(file),
                text,
            )
        })
    };
    let (changes, file, text) = off_runtime(yaml.len() + live.yaml.len(), read).await?;
    let warnings = Vec::from_iter(not_judged(&changes));
    if !validate_only {
        let record = store::Candidate {
            yaml: text.to_string(),
            applied: ctx.clock.now(),
            source: source.to_owned(),
        };
        let summary = format!(
            "a candidate configuration was set alongside revision {} {}: {}",
            live.revision,
            by(ctx, source, &caller),
            in_words(&changes)
        );
        let kind = v1::EventKind::CandidateSet;
        let mut event = events::of_config(ctx, kind, summary, source);
        caller.sign(&mut event);
        put(ctx, &live, Some(CandidateConfig::of(record, file)), event).await?;
    }
    Ok(Applied {
        revision: live.revision,
        changes,
        applied: !validate_only,
        digest: config::digest(&text),
        warnings,
        kept: InUse::default(),
    })
}

/// Returns a warning that lists the candidate's changes whose effect cannot be evaluated. Only
/// changes to breaker settings can be evaluated.
pub(crate) fn not_judged(changes: &[String]) -> Option<String> {
    let others = Vec::from_iter(
        changes
            .iter()
            .filter(|line| !line.contains(".breaker."))
            .cloned(),
    );
    (!others.is_empty()).then(|| {
        format!(
            "a candidate evaluates only breaker settings, so these changes are not evaluated (use \
         `rampctl apply --dry-run` or `--staged`): {}",
            in_words(&others)
        )
    })
}

/// Removes the candidate configuration.
pub(crate) async fn drop_candidate(ctx: &StateContext, caller: &Caller) -> Result<(), ApplyError> {
    refresh(ctx).await?;
    let live = ctx.config().ok_or(ApplyError::NothingLive)?;
    let candidate = live.candidate.as_ref().ok_or(ApplyError::NoCandidate)?;
    let Caller { actor, reason, .. } = caller;
    let summary = format!(
        "the candidate from {} was dropped by {actor}: {reason}",
        candidate.source
    );
    let kind = v1::EventKind::CandidateDropped;
    let mut event = events::of_config(ctx, kind, summary, actor);
    caller.sign(&mut event);
    put(ctx, &live, None, event).await
}

/// Stores the candidate configuration, or removes it if `candidate` is `None`. The revision does
/// not change, so nothing is sent to agents. If several calls run concurrently, the last one wins.
/// If a new fleet file is applied at the same moment, this call fails with a conflict.
async fn put(
    ctx: &StateContext,
    live: &Arc<ActiveConfig>,
    candidate: Option<CandidateConfig>,
    event: v1::Event,
) -> Result<(), ApplyError> {
    let next = Arc::new(live.with_candidate(candidate));
    let record = ConfigRecord::from(&*next);
    let news = vec![Bytes::from(event.encode_to_vec())];
    let put = ctx.store.put_config(live.revision, record, news);
    match store_calls::write(ctx, "put_config", put).await? {
        PutConfig::Done => {
            sync::stored(ctx, Some(live), next).await;
            Ok(())
        }
        PutConfig::Lost(other) => Err(ApplyError::Conflict {
            current: other.map_or(0, |other| other.revision),
            expected: live.revision,
        }),
    }
}

/// Checks that the candidate configuration has exactly the same backends as the active one, because
/// the candidate is evaluated on those backends' traffic.
fn check_backends(live: &model::Fleet, candidate: &model::Fleet) -> Result<(), ApplyError> {
    let names = |config: &model::Fleet| -> BTreeSet<BackendName> {
        config
            .backends()
            .map(|backend| backend.name.clone())
            .collect()
    };
    let live = names(live);
    let candidate = names(candidate);
    let missing: Vec<_> = live.difference(&candidate).collect();
    let added: Vec<_> = candidate.difference(&live).collect();
    let mut wrong = Vec::new();
    for (what, names) in [("lacks", missing), ("adds", added)] {
        if !names.is_empty() {
            let some: Vec<_> = names.iter().take(NAMED).map(|n| n.as_str()).collect();
            let more = match names.len().saturating_sub(NAMED) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            wrong.push(format!("{what} {}{more}", some.join(", ")));
        }
    }
    if wrong.is_empty() {
        Ok(())
    } else {
        Err(ApplyError::OtherBackends(wrong.join(" and ")))
    }
}
