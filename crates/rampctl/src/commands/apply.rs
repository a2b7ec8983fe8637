//! Implements `rampctl apply` and `rampctl revert`, which change the configuration and follow any
//! resulting rollout.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use fleet_config::files::File;
use fleet_rules::text::escape;
use rampmeter_api::v1::{ChangeConfigRequest, ChangeConfigResponse, ConfigFile, RolloutState};
use tokio::time::Instant;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::{
    Io,
    config::{lines, read_config, refusal},
    rollout,
    validate::check_warnings,
};
use crate::{
    cli::{Apply, By, Output, Stages},
    client::Client,
    failure::Failure,
};

/// How long rampctl waits for other changes without any progress before it gives up on applying the
/// user's change.
const PATIENCE: Duration = Duration::from_hours(1);

/// The timeout for a call about a queued change. The control plane has responded by then, and may
/// need longer than `--timeout` for a large file.
const PROCESSED_WITHIN: Duration = Duration::from_mins(5);

/// How long a queued change outlasts the loss of its control plane or of the store.
const RETURNS_WITHIN: Duration = Duration::from_mins(1);

/// The interval between the calls about a queued change.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// The maximum number of predictions that a dry run prints besides its warnings.
const PREDICTIONS_SHOWN: usize = 10;

struct Job<'a> {
    client: Client,
    output: Output,
    flags: &'a Stages,
    files: Vec<File>,
    request: ChangeConfigRequest,
}

pub(super) async fn run(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    apply: Apply,
    files: Vec<File>,
) -> Result<(), Failure> {
    let flags = &apply.stages;
    let mut request = signed(client, apply.break_glass, apply.by);
    request.expected_revision = apply.expected_revision;
    request.staged = (flags.staged || flags.skip_stages).then_some(!flags.skip_stages);
    request.allow_rejections = flags.allow_rejections;
    request.confirm.clone_from(&flags.confirm);
    request.no_wait = flags.no_wait;
    request.queue_key = RandomState::new().hash_one(std::process::id()).max(1);
    request.revision = match apply.revision {
        Some(0) => read_config(client, 0).await?.revision,
        revision => revision.unwrap_or_default(),
    };
    request.files.extend(files.iter().map(|file| ConfigFile {
        name: file.name.clone(),
        text: file.text.clone(),
    }));
    let mut job = Job {
        client: client.clone(),
        output,
        flags,
        files,
        request,
    };
    if apply.dry_run || apply.strict {
        let answer = job.ask(io, true).await?;
        let checked = check_warnings(
            apply.strict,
            answer.warnings.len() + answer.file_warnings.len(),
        );
        if apply.dry_run || checked.is_err() {
            job.print_changes(io, &answer)?;
            job.print_predictions(io, &answer)?;
            return job.print_end(io, &answer).and(checked);
        }
    }
    job.apply(io).await
}

pub(super) async fn revert(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    break_glass: bool,
    by: By,
) -> Result<(), Failure> {
    Job {
        client: client.clone(),
        output,
        flags: &Stages::default(),
        files: Vec::new(),
        request: signed(client, break_glass, by),
    }
    .apply(io)
    .await
}

fn signed(client: &Client, break_glass: bool, by: By) -> ChangeConfigRequest {
    ChangeConfigRequest {
        break_glass,
        reason: by.reason.unwrap_or_default(),
        actor: client.actor(by.actor),
        ..Default::default()
    }
}

/// Returns whether a call failed because the control plane or its store is unreachable.
fn is_outage(failure: &Failure) -> bool {
    matches!(
        failure,
        Failure::Unreachable { .. }
            | Failure::Server {
                code: Code::Unavailable,
                ..
            }
    )
}

impl Job<'_> {
    async fn apply(mut self, io: &mut Io<'_>) -> Result<(), Failure> {
        let mut answer = self.ask(io, false).await?;
        self.print_changes(io, &answer)?;
        while let Some(open) = answer
            .rollout
            .take_if(|one| one.is_open() && !self.flags.no_wait)
        {
            let ended = rollout::follow(&mut self.client, io, open).await?;
            if ended.state() == RolloutState::Superseded
                && self.is_unchanged(&answer.changes, io).await
            {
                writeln!(io.notes, "{}: applying the change again", ended.summary)?;
                answer = self.ask(io, false).await?;
                continue;
            }
            if ended.state() == RolloutState::Done {
                answer.applied = true;
                answer.revision = ended.revision;
            }
            answer.rollout = Some(ended);
        }
        self.print_end(io, &answer)?;
        if let Some(ended) = answer.rollout.as_ref().filter(|of| !of.verified.is_empty()) {
            writeln!(io.notes, "verified: {}", escape(&ended.verified.join(", ")))?;
        }
        answer
            .rollout
            .map_or(Ok(()), |ended| rollout::outcome(io, &ended))
    }

    /// Returns whether a new dry run of the user's files still reports exactly the list `changes`.
    /// If so, the files are safe to apply again, because they cannot undo a change that someone
    /// else made in the meantime.
    async fn is_unchanged(&mut self, changes: &[String], io: &mut Io<'_>) -> bool {
        self.ask(io, true)
            .await
            .is_ok_and(|now| now.changes == changes)
    }

    /// Sends the configuration change to the control plane, and repeats the call while the change
    /// has to wait.
    async fn ask(
        &mut self,
        io: &mut Io<'_>,
        is_dry_run: bool,
    ) -> Result<ChangeConfigResponse, Failure> {
        let mut until = Instant::now() + PATIENCE;
        let mut said = String::new();
        let mut queued_at = None::<Instant>;
        loop {
            let next_call = Instant::now() + ASK_EVERY;
            let status = match self.call(is_dry_run, queued_at.is_some()).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            let is_busy = status
                .get_details_error_info()
                .is_some_and(|info| info.reason == "ROLLOUT_RUNNING");
            if is_busy && status.get_details_retry_info().is_some() {
                queued_at = Some(Instant::now());
                if said != status.message() {
                    status.message().clone_into(&mut said);
                    writeln!(io.notes, "{}", escape(&said))?;
                    until = Instant::now() + PATIENCE;
                } else if Instant::now() > until {
                    return Err(self.client.failure(&status));
                }
            } else if is_busy && !self.flags.no_wait {
                // The control plane has not queued this change.
                let other = rollout::wait_for_other(&self.client, io, status.message());
                let waited = tokio::time::timeout_at(until, other).await;
                waited.map_err(|_| self.client.failure(&status))??;
                continue;
            } else {
                // Repeating the call is safe, because a change that has started is recognised.
                let failure = self.failure(&status, is_dry_run);
                let may_return = queued_at.is_some_and(|at| at.elapsed() < RETURNS_WITHIN);
                if !may_return || !is_outage(&failure) {
                    return Err(failure);
                }
                if let Ok(other) = self.client.again().await {
                    self.client = other;
                }
            }
            tokio::time::sleep_until(next_call).await;
        }
    }

    async fn call(
        &self,
        is_dry_run: bool,
        is_queued: bool,
    ) -> Result<ChangeConfigResponse, Status> {
        let mut request = self.client.request(self.request.clone());
        if is_queued {
            request.set_timeout(PROCESSED_WITHIN);
        }
        let mut configs = self.client.configs();
        let answer = match (is_dry_run, self.files.is_empty()) {
            (true, _) => configs.check_config(request).await,
            (false, true) => configs.revert_config(request).await,
            (false, false) => configs.change_config(request).await,
        };
        let answer = answer?;
        self.client.notices.record(answer.metadata());
        Ok(answer.into_inner())
    }

    fn failure(&self, status: &Status, is_dry_run: bool) -> Failure {
        let mut failure = refusal(&self.client, &self.files, status);
        if !is_dry_run
            && let Failure::Unreachable { reason, .. }
            | Failure::Server {
                message: reason, ..
            } = &mut failure
        {
            reason.push_str(
                "\nthe outcome is unknown: the file may have been applied. Check with `rampctl \
                 config --history` and `rampctl rollout`",
            );
        }
        failure
    }

    fn print_changes(&self, io: &mut Io<'_>, answer: &ChangeConfigResponse) -> Result<(), Failure> {
        if self.output == Output::Table {
            io.print(&lines(&answer.changes))?;
        }
        answer
            .file_warnings
            .iter()
            .chain(&answer.warnings)
            .try_for_each(|warning| io.warn(warning))
    }

    /// Prints the first predictions that no warning has described.
    fn print_predictions(
        &self,
        io: &mut Io<'_>,
        answer: &ChangeConfigResponse,
    ) -> Result<(), Failure> {
        if self.output != Output::Table {
            return Ok(());
        }
        let rest = Vec::from_iter(answer.predictions.iter().filter(|one| !one.warned));
        for one in rest.iter().take(PREDICTIONS_SHOWN) {
            let label = if one.confirmed {
                "confirmed"
            } else {
                "predicted"
            };
            let line = format!("{label} {}: {}", one.name, one.description);
            writeln!(io.notes, "{}", escape(&line))?;
        }
        if rest.len() > PREDICTIONS_SHOWN {
            let more = rest.len() - PREDICTIONS_SHOWN;
            writeln!(io.notes, "-o json lists {more} more predictions")?;
        }
        Ok(())
    }

    fn print_end(&self, io: &mut Io<'_>, answer: &ChangeConfigResponse) -> Result<(), Failure> {
        let revision = answer.revision;
        io.answer(self.output, answer, |answer, _| match &answer.rollout {
            _ if answer.applied => format!("applied: revision {revision} is active\n"),
            Some(open) if open.is_open() => format!(
                "rollout {0} has started: run `rampctl rollout wait --id {0}` to follow it\n",
                open.id
            ),
            Some(ended) if ended.watch.is_some() => "applied, and then undone\n".to_owned(),
            Some(_) => "not applied\n".to_owned(),
            None if answer.changes.is_empty() => {
                format!("no changes: revision {revision} remains active\n")
            }
            None => format!("not applied (dry run): revision {revision} remains active\n"),
        })
    }
}
