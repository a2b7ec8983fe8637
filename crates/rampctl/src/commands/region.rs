//! Implements `rampctl regions`, `survive`, `drain` and `shadow`, which report on regions and
//! predict the effect of losing one.

use std::time::Duration;

use rampmeter_api::v1::{
    GetShadowReportRequest, ListRegionsRequest, LossTotal, PredictLossRequest, PredictLossResponse,
    Survival,
};

use super::{Io, steer};
use crate::{
    cli::{Drain, Output},
    client::Client,
    failure::Failure,
    view::{regions, shadow},
};

pub(super) async fn list(client: &Client, output: Output, io: &mut Io<'_>) -> Result<(), Failure> {
    let answer = client.answer(
        client
            .regions()
            .list_regions(client.request(ListRegionsRequest::default()))
            .await,
    )?;
    io.answer(output, &answer, regions::list)
}

/// Asks the control plane to predict what would happen to traffic without `region`. Pass `None` as
/// `drain` to predict a failure of the region, or the flags of `rampctl drain` to predict a drain.
pub(super) async fn predict(
    client: &Client,
    region: &str,
    service: Option<String>,
    drain: Option<&Drain>,
) -> Result<PredictLossResponse, Failure> {
    let request = PredictLossRequest {
        region: region.to_owned(),
        service: service.unwrap_or_default(),
        drain: drain.is_some(),
        only_movable: drain.is_some_and(|drain| drain.only_movable),
    };
    client.answer(client.regions().predict_loss(client.request(request)).await)
}

pub(super) async fn survive(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    region: String,
    service: Option<String>,
    is_strict: bool,
) -> Result<(), Failure> {
    let answer = predict(client, &region, service, None).await?;
    io.answer(output, &answer, |answer, eye| {
        regions::loss(&region, answer, eye)
    })?;
    for warning in &answer.warnings {
        io.warn(warning)?;
    }
    judge(&region, &answer, is_strict)
}

fn judge(region: &str, answer: &PredictLossResponse, is_strict: bool) -> Result<(), Failure> {
    let why = match [&answer.now, &answer.peak]
        .map(|total| total.as_ref().map(LossTotal::survival).unwrap_or_default())
    {
        [Survival::No, _] => "some requests would not be served",
        [Survival::Yes, Survival::Yes] => return Ok(()),
        _ if !is_strict => return Ok(()),
        [_, Survival::No] => "some requests would not be served at the last day's peak traffic",
        _ => "it is unknown whether all requests would be served",
    };
    Err(Failure::NotPassed(format!("without {region}, {why}")))
}

/// Drains a region and shows where its traffic goes. A dry run only shows the prediction.
pub(super) async fn drain(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    drain: Drain,
) -> Result<(), Failure> {
    let region = drain.region.clone();
    let predicted = predict(client, &region, drain.service.clone(), Some(&drain)).await;
    if drain.dry_run {
        let answer = predicted?;
        io.answer(output, &answer, |answer, eye| {
            regions::loss(&region, answer, eye)
        })?;
        return judge(&region, &answer, false);
    }
    steer::drain(client, output, io, drain).await?;
    // Show the predicted effect of the drain. A missing prediction is not an error.
    match predicted.ok().filter(|_| output == Output::Table) {
        Some(answer) => io.print(&format!("\n{}", regions::services(&answer, io.eye()))),
        None => Ok(()),
    }
}

pub(super) async fn shadow(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    last: Duration,
) -> Result<(), Failure> {
    let request = GetShadowReportRequest {
        span: last.try_into().ok(),
    };
    let answer = client.answer(
        client
            .shadow()
            .get_shadow_report(client.request(request))
            .await,
    )?;
    io.answer(output, &answer, shadow::report)
}
