//! Implements the commands that steer traffic: breaker overrides, region drains and failover plan
//! approvals.

use rampmeter_api::v1::{
    ApprovePlanRequest, ClearDrainRequest, ClearOverrideRequest, DrainRegionRequest,
    GetServiceRequest, GetServiceResponse, Mode, OverrideBackendRequest,
};
use tonic_types::StatusExt;

use super::{Io, primary};
use crate::{
    cli::{Approve, Drain, Mode as Forced, Output, Override, Undrain},
    client::Client,
    failure::Failure,
    view::{plans, write_regions},
    words,
};

/// How often an approval without `--version` is tried. During an outage, the proposal often changes
/// between reading its version and approving it.
const APPROVAL_ATTEMPTS: usize = 5;

pub(crate) async fn force(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    over: Override,
) -> Result<(), Failure> {
    let mode = match over.mode {
        Some(Forced::Open) => Mode::ForcedOpen,
        Some(Forced::Closed) => Mode::ForcedClosed,
        Some(Forced::Shadow) => Mode::Shadow,
        Some(Forced::Disabled) => Mode::Disabled,
        None => Mode::Unspecified,
    };
    let expires_in = over
        .expires_in
        .and_then(|duration| duration.try_into().ok());
    let request = client.request(OverrideBackendRequest {
        name: over.name.clone(),
        mode: mode.into(),
        reason: over.why.reason,
        expires_in,
        actor: client.actor(over.why.actor),
        break_glass: over.break_glass,
    });
    let answer = client.answer(client.operator().override_backend(request).await)?;
    io.answer(output, &answer, |answer, _| {
        let set = answer.r#override.clone().unwrap_or_default();
        let mode = words::mode(set.mode());
        let until = words::clock(set.expire_time);
        let version = words::version(answer.version);
        format!(
            "{} is {mode} until {until} UTC (decision {version})\n",
            over.name
        )
    })
}

pub(crate) async fn clear(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    over: Override,
) -> Result<(), Failure> {
    let request = client.request(ClearOverrideRequest {
        name: over.name.clone(),
        reason: over.why.reason,
        actor: client.actor(over.why.actor),
    });
    let answer = client.answer(client.operator().clear_override(request).await)?;
    io.answer(output, &answer, |answer, _| {
        let version = words::version(answer.version);
        format!(
            "cleared the override of {} (decision {version})\n",
            over.name
        )
    })
}

pub(crate) async fn drain(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    drain: Drain,
) -> Result<(), Failure> {
    let request = client.switching_request(DrainRegionRequest {
        region: drain.region.clone(),
        service: drain.service.unwrap_or_default(),
        reason: drain.why.reason,
        expires_in: drain.expires_in.and_then(|span| span.try_into().ok()),
        actor: client.actor(drain.why.actor),
        break_glass: drain.break_glass,
    });
    let answer = if drain.only_movable {
        client.answer(client.regions().drain_movable_services(request).await)?
    } else {
        client.answer(client.operator().drain_region(request).await)?
    };
    io.answer(output, &answer, |answer, _| {
        let set = answer.drain.clone().unwrap_or_default();
        let until = words::clock(set.expire_time);
        let services = answer.services.join(", ");
        let region = &drain.region;
        format!("{region} is drained for {services} until {until} UTC\n") + &lines(&answer.warnings)
    })?;
    show_writes(client, output, io, &answer.services).await
}

fn lines(warnings: &[String]) -> String {
    let line = |warning: &String| format!("warning: {}\n", fleet_rules::text::escape(warning));
    warnings.iter().map(line).collect()
}

/// Says where the writes go, for those of `services` that have a write region.
async fn show_writes(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    services: &[String],
) -> Result<(), Failure> {
    if output == Output::Json {
        return Ok(());
    }
    let writes = primary::of_services(client, services).await;
    io.print(&write_regions::summaries(&writes, io.eye()))
}

pub(crate) async fn undrain(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    undrain: Undrain,
) -> Result<(), Failure> {
    let request = client.switching_request(ClearDrainRequest {
        region: undrain.region.clone(),
        service: undrain.service.unwrap_or_default(),
        reason: undrain.why.reason,
        actor: client.actor(undrain.why.actor),
    });
    let answer = client.answer(client.operator().clear_drain(request).await)?;
    io.answer(output, &answer, |answer, _| {
        let services = answer.services.join(", ");
        format!("{} receives traffic for {services} again\n", undrain.region)
            + &lines(&answer.warnings)
    })?;
    show_writes(client, output, io, &answer.services).await
}

pub(super) async fn show_plan(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    service: String,
) -> Result<(), Failure> {
    let answer = service_of(client, service.clone()).await?;
    show_writes(client, output, io, &[service]).await?;
    io.answer(output, &answer, plans::render)
}

async fn service_of(client: &Client, name: String) -> Result<GetServiceResponse, Failure> {
    let request = client.request(GetServiceRequest { name });
    client.answer(client.fleet().get_service(request).await)
}

pub(super) async fn approve(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    approve: Approve,
) -> Result<(), Failure> {
    let service = approve.service;
    let mut request = ApprovePlanRequest {
        service: service.clone(),
        version: approve.version,
        reason: approve.why.reason,
        actor: client.actor(approve.why.actor),
    };
    let mut attempts = 0;
    let answer = loop {
        if approve.version.is_none() {
            let waiting = service_of(client, service.clone()).await?.proposed_plan;
            let version = waiting.and_then(|plan| plan.version).ok_or_else(|| {
                Failure::Refused(format!("no plan for {service} is waiting for approval"))
            })?;
            request.version = Some(version);
        }
        let result = client
            .operator()
            .approve_plan(client.switching_request(request.clone()))
            .await;
        attempts += 1;
        let info = result
            .as_ref()
            .err()
            .and_then(StatusExt::get_details_error_info);
        let has_changed = info.is_some_and(|info| info.reason == "ANOTHER_PLAN");
        if !has_changed || approve.version.is_some() || attempts == APPROVAL_ATTEMPTS {
            break client.answer(result)?;
        }
    };
    io.answer(output, &answer, |answer, eye| {
        let title = format!("{service}: active");
        let plan = answer.plan.as_ref();
        plan.map_or_else(String::new, |plan| plans::one(&title, plan, eye))
    })?;
    show_writes(client, output, io, &[service]).await
}
