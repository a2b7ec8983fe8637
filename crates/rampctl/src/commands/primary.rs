//! Implements `rampctl primary`, which shows and moves the regions that get services' writes.

use std::{process::Stdio, time::Duration};

use fleet_rules::text::escape;
use rampmeter_api::v1::{
    ListWriteRegionsRequest, ListWriteRegionsResponse, MoveWriteRegionRequest, WriteRegionStatus,
    WriteState, WriteSwitch,
};
use tokio::{process::Command, time::Instant};

use super::Io;
use crate::{
    cli::{Output, Primary},
    client::Client,
    failure::Failure,
    view::write_regions,
    words,
};

/// The interval at which a running switch is polled.
const POLL: Duration = Duration::from_millis(100);
/// How long rampctl waits beyond a switch's timeout, so that another replica can end the switch of
/// one that has died.
const GRACE: Duration = Duration::from_secs(30);

pub(super) async fn run(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    primary: Primary,
) -> Result<(), Failure> {
    if primary.region.is_some() || primary.home {
        return switch(client, output, io, primary).await;
    }
    let answer = list(client, primary.service.as_deref().unwrap_or_default()).await?;
    io.answer(output, &answer, |answer, eye| {
        match (&primary.service, answer.services.as_slice()) {
            (Some(service), []) => format!("{}\n", has_no_write_region(service)),
            (None, []) => "no service has a write region\n".to_owned(),
            (Some(_), [status]) => write_regions::details(status, eye),
            (_, all) => write_regions::list(all, eye),
        }
    })
}

fn has_no_write_region(service: &str) -> String {
    format!("{service} has no write region: it has one region, or its regions are interchangeable")
}

async fn list(client: &Client, service: &str) -> Result<ListWriteRegionsResponse, Failure> {
    let request = client.request(ListWriteRegionsRequest {
        service: service.to_owned(),
    });
    client.newer(client.write_regions().list_write_regions(request).await)
}

/// Fetches the write regions of `services`, as an addition to another command's output. Returns an
/// empty list on error, so that the other command does not fail.
pub(super) async fn of_services(client: &Client, services: &[String]) -> Vec<WriteRegionStatus> {
    let only = match services {
        [only] => only.as_str(),
        _ => "",
    };
    let request = client.request(ListWriteRegionsRequest {
        service: only.to_owned(),
    });
    let answer = client.write_regions().list_write_regions(request).await;
    let mut found = answer.map_or_else(|_| Vec::new(), |answer| answer.into_inner().services);
    found.retain(|status| services.contains(&status.service));
    found
}

async fn switch(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    primary: Primary,
) -> Result<(), Failure> {
    let service = primary.service.unwrap_or_default();
    if primary.run.is_some() {
        require_role_check(client, &service).await?;
    }
    let region = primary.region.unwrap_or_default();
    let request = client.switching_request(MoveWriteRegionRequest {
        service,
        region: region.clone(),
        wait: primary.wait.and_then(|wait| wait.try_into().ok()),
        force: primary.force,
        reason: primary.reason.unwrap_or_default(),
        actor: client.actor(primary.actor),
    });
    let mut answer = client.newer(client.write_regions().move_write_region(request).await)?;
    for warning in &answer.warnings {
        io.warn(warning)?;
    }
    let mut status = answer.status.take().unwrap_or_default();
    let mut verdict = Ok(());
    if status.state() == WriteState::AwaitingRole {
        let started = latest_switch(&status).cloned().unwrap_or_default();
        writeln!(io.notes, "{}", escape(&announcement(&status, &started)))?;
        // Poll while the command runs, because a later switch would replace this one's outcome.
        let (ended, ran) = tokio::join!(
            follow(client, &status.service, &started),
            switch_database(io, primary.run.as_deref())
        );
        ran?;
        status = ended?;
        verdict = judge(&status, &started);
    } else if primary.run.is_some() {
        io.warn("the --run command was not run, because the region already accepts the writes")?;
    }
    answer.status = Some(status.clone());
    io.answer(output, &answer, |_, eye| {
        write_regions::details(&status, eye)
    })?;
    verdict
}

/// Fails unless agents run a role check for `service`. Without one, the writes would move before
/// the database has.
async fn require_role_check(client: &Client, service: &str) -> Result<(), Failure> {
    let why = match list(client, service).await?.services.first() {
        Some(status) if status.claims.is_some() => return Ok(()),
        Some(status) if status.state() == WriteState::RoleUnknown => format!(
            "no agent reports the role check of {service}, so --run cannot tell when the database \
             has switched: see `rampctl status`"
        ),
        Some(_) => format!(
            "--run needs a role check to tell when the database has switched, and {service} \
             reports none: set services.{service}.failover.role_check"
        ),
        None => has_no_write_region(service),
    };
    Err(Failure::Refused(why))
}

fn latest_switch(status: &WriteRegionStatus) -> Option<&WriteSwitch> {
    status.decision.as_ref()?.switch.as_ref()
}

fn term(switch: &WriteSwitch) -> u64 {
    switch.target.as_ref().map_or(0, |target| target.term)
}

fn announcement(status: &WriteRegionStatus, switch: &WriteSwitch) -> String {
    let target = switch.target.as_ref().map(|target| target.region.as_str());
    let target = target.filter(|region| !region.is_empty());
    format!(
        "The writes of {} are held, and the database can be switched now. Waiting up to {} for {} \
         to pass its role check.",
        status.service,
        words::wire_duration(switch.timeout),
        target.unwrap_or("the new region"),
    )
}

/// Runs the command of `--run`, if there is one. Its failure is only a warning, because the role
/// check decides whether the database has switched.
async fn switch_database(io: &mut Io<'_>, command: Option<&str>) -> Result<(), Failure> {
    let Some(command) = command else {
        return Ok(());
    };
    let mut shell = Command::new("sh");
    shell.args(["-c", command]);
    let fault = match shell.stdout(Stdio::from(std::io::stderr())).status().await {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => format!("cannot start sh: {error}"),
    };
    io.warn(&format!(
        "the --run command failed ({fault}): still waiting for the role check, because the \
         database may have switched"
    ))
}

/// Polls until the switch `started` has ended or has been replaced, and returns the status at that
/// time. The switch does not depend on this connection, so a failed poll is repeated at any replica.
async fn follow(
    client: &Client,
    service: &str,
    started: &WriteSwitch,
) -> Result<WriteRegionStatus, Failure> {
    let timeout = started.timeout.and_then(|wire| wire.try_into().ok());
    let deadline = Instant::now() + timeout.unwrap_or(Duration::ZERO) + GRACE;
    let mut client = client.clone();
    loop {
        let failure = match list(&client, service).await {
            Ok(mut answer) => match answer.services.pop() {
                Some(status) if has_ended(&status, term(started)) => return Ok(status),
                Some(_) => client.unreachable("the switch did not end in time"),
                None => return Err(Failure::Refused(has_no_write_region(service))),
            },
            Err(failure @ (Failure::Unreachable { .. } | Failure::Server { .. })) => {
                client = client.again().await.unwrap_or(client);
                failure
            }
            Err(failure) => return Err(failure),
        };
        if Instant::now() >= deadline {
            return Err(failure);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns whether the switch with the term `awaited` is over. A replica that has not heard of that
/// switch yet still reports an earlier one.
fn has_ended(status: &WriteRegionStatus, awaited: u64) -> bool {
    let placement = status.decision.as_ref().and_then(|d| d.placement.as_ref());
    placement.is_some_and(|placement| placement.term >= awaited)
        || latest_switch(status).is_some_and(|switch| {
            term(switch) > awaited || term(switch) == awaited && switch.cancelled
        })
}

/// Fails unless the switch `started`, which has ended, put the writes where it was meant to.
fn judge(status: &WriteRegionStatus, started: &WriteSwitch) -> Result<(), Failure> {
    let placement = status.decision.as_ref().and_then(|d| d.placement.as_ref());
    let has_arrived = placement
        .zip(started.target.as_ref())
        .is_some_and(|(now, target)| {
            now.term >= target.term && now.region == target.region && now.moves == target.moves
        });
    let why = match latest_switch(status) {
        _ if has_arrived => return Ok(()),
        Some(switch) if term(switch) == term(started) => "the switch was cancelled",
        _ => "another switch replaced this one",
    };
    Err(Failure::Refused(format!(
        "{why}, and the write region of {} is {}",
        status.service,
        status.regions.join(", ")
    )))
}
