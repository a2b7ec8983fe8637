//! Implements `rampctl rollout`, which shows, follows and controls staged configuration rollouts.

use std::time::{Duration, Instant};

use fleet_rules::{rollout::EVERY, text::escape};
use rampmeter_api::v1::{
    ControlRolloutRequest, ListRolloutsRequest, ListRolloutsResponse, Rollout, RolloutState,
};

use super::Io;
use crate::{
    cli::{self, Output, Why},
    client::Client,
    failure::Failure,
    view::rollouts,
};

/// How long rampctl keeps trying to follow a rollout while it gets no updates, for example because
/// the control plane is restarting.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) async fn run(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    id: Option<String>,
    action: Option<cli::Rollout>,
) -> Result<(), Failure> {
    let asked = |why: Why| {
        let request = ControlRolloutRequest {
            id: id.clone().unwrap_or_default(),
            reason: why.reason,
            actor: client.actor(why.actor),
        };
        client.request(request)
    };
    let rollout = match action {
        None => {
            let (newest, others) = select(client, id.as_deref()).await?;
            for other in others {
                writeln!(io.notes, "also running: {}", escape(&other.summary))?;
            }
            newest
        }
        Some(cli::Rollout::List) => return io.answer(output, &list(client).await?, rollouts::list),
        Some(cli::Rollout::Wait) => {
            let (newest, others) = select(client, id.as_deref()).await?;
            let mut client = client.clone();
            let mut ended = follow(&mut client, io, newest).await?;
            for other in others {
                let other = follow(&mut client, io, other).await?;
                if other.state() != RolloutState::Done {
                    ended = other;
                }
            }
            io.answer(output, &ended, rollouts::one)?;
            ended.notes.clear();
            return outcome(io, &ended);
        }
        Some(cli::Rollout::Pause(why)) => {
            client.answer(client.rollouts().pause_rollout(asked(why)).await)?
        }
        Some(cli::Rollout::Resume(why)) => {
            client.answer(client.rollouts().resume_rollout(asked(why)).await)?
        }
        Some(cli::Rollout::Promote(why)) => {
            client.answer(client.rollouts().promote_rollout(asked(why)).await)?
        }
        Some(cli::Rollout::Abort(why)) => {
            client.answer(client.rollouts().abort_rollout(asked(why)).await)?
        }
    };
    io.answer(output, &rollout, rollouts::one)
}

/// Returns the rollout with the given ID. Without an ID, returns the newest running rollout and the
/// other running ones, or else the last finished one.
async fn select(client: &Client, id: Option<&str>) -> Result<(Rollout, Vec<Rollout>), Failure> {
    let mut all = list(client).await?.rollouts;
    all.retain(|one| id.is_none_or(|id| one.id == id));
    all.sort_by_key(|one| !one.is_open());
    let mut all = all.into_iter();
    let first = all.next().ok_or_else(|| {
        Failure::NotFound(match id {
            Some(id) => format!("there is no rollout {id:?}: `rampctl rollout list` shows the IDs"),
            None => "there have been no rollouts: to start one, run `rampctl apply --staged` or \
                     add a `rollout` section to the fleet file"
                .to_owned(),
        })
    })?;
    Ok((first, all.filter(Rollout::is_open).collect()))
}

async fn list(client: &Client) -> Result<ListRolloutsResponse, Failure> {
    client.answer(
        client
            .rollouts()
            .list_rollouts(client.request(ListRolloutsRequest::default()))
            .await,
    )
}

/// Prints a rollout's progress until it finishes, reconnecting to another replica if necessary.
pub(super) async fn follow(
    client: &mut Client,
    io: &mut Io<'_>,
    mut rollout: Rollout,
) -> Result<Rollout, Failure> {
    let mut said = String::new();
    let mut heard = Instant::now();
    while rollout.is_open() {
        if said != rollout.summary {
            writeln!(io.notes, "{}", escape(&rollout.summary))?;
            said.clone_from(&rollout.summary);
        }
        tokio::time::sleep(EVERY / 2).await;
        let listed = list(client).await.unwrap_or_default().rollouts;
        if let Some(now) = listed.into_iter().find(|one| one.id == rollout.id) {
            rollout = now;
            heard = Instant::now();
        } else if heard.elapsed() > PATIENCE {
            return Err(Failure::Unreachable {
                address: client.hosts().join(","),
                reason: format!(
                    "the outcome of rollout {} is unknown: check with `rampctl rollout list`",
                    rollout.id
                ),
            });
        } else if let Ok(other) = client.again().await {
            *client = other;
        }
    }
    Ok(rollout)
}

/// Waits for the running rollout that the control plane's error `message` names.
pub(super) async fn wait_for_other(
    client: &Client,
    io: &mut Io<'_>,
    message: &str,
) -> Result<(), Failure> {
    if let Some(other) = list(client)
        .await?
        .rollouts
        .into_iter()
        .find(|one| one.is_open() && message.contains(&one.id))
    {
        writeln!(
            io.notes,
            "waiting for rollout {} from {}",
            other.id,
            escape(&other.source)
        )?;
        follow(&mut client.clone(), io, other).await?;
    }
    Ok(())
}

/// Turns a configuration rollout into the command's result. Returns an error if the rollout
/// finished without activating its configuration. If it succeeded or is still in progress, prints
/// its notes as warnings.
pub(super) fn outcome(io: &mut Io<'_>, rollout: &Rollout) -> Result<(), Failure> {
    if rollout.is_open() || rollout.state() == RolloutState::Done {
        rollout.notes.iter().try_for_each(|note| io.warn(note))
    } else {
        Err(Failure::NotPassed(rollout.summary.clone()))
    }
}
