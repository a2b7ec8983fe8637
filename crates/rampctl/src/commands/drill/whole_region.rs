//! Implements `rampctl drill failover --all-services`, which runs one drill for each service in a
//! region. If any drill reaches its safety limit, rampctl stops all the drills.

use futures_util::{StreamExt, stream};
use rampmeter_api::v1::{Drill, DrillState, Fate, ListDrillsResponse, StartDrillRequest};
use tokio::time::{Instant, sleep};

use super::{BY_CTRL_C, CHECK_EVERY, Following, PATIENCE, last_of_each, left_alone, start_request};
use crate::{
    cli::{Failover, Output},
    client::Client,
    commands::{Io, region::predict},
    failure::Failure,
    view::regions,
};

/// The most calls at once, which a control plane accepts on one connection.
const AT_ONCE: usize = 256;

pub(in crate::commands) async fn whole_region(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    args: Failover,
) -> Result<(), Failure> {
    let interrupted = tokio::spawn(std::mem::replace(
        &mut io.interrupt,
        Box::pin(std::future::pending()),
    ));
    let mut drills = start(client, io, args).await?;
    let mut answered = Instant::now();
    let is_running = |drill: &Drill| drill.state() == DrillState::Running;
    while drills.iter().any(is_running) {
        sleep(CHECK_EVERY).await;
        let latest = match last_of_each(client, String::new()).await {
            Ok(answer) => answer.drills,
            Err(_) if answered.elapsed() < PATIENCE => continue,
            Err(failure) => return Err(left_alone(&drills[0], &failure)),
        };
        answered = Instant::now();
        let tripped = drills
            .iter()
            .find(|drill| drill.state() == DrillState::GuardTripped);
        let reason =
            tripped.map(|drill| format!("the drill of {} reached its safety limit", drill.backend));
        let reason = reason.or_else(|| interrupted.is_finished().then(|| BY_CTRL_C.to_owned()));
        let (reason, latest) = (reason.as_deref(), &latest);
        let updates = drills.iter_mut().filter(|drill| is_running(drill));
        let updates = updates.map(|drill| async move {
            let mut following = Following {
                client,
                service: String::new(),
                events: None,
                answered,
            };
            *drill = match (reason, latest.iter().find(|one| one.id == drill.id)) {
                (Some(reason), _) => following.stop(drill.clone(), reason).await?,
                (None, Some(latest)) => latest.clone(),
                (None, None) => following.poll(drill.clone()).await?,
            };
            Ok(())
        });
        // One failed call must not keep the other drills from stopping.
        let updates = stream::iter(Vec::from_iter(updates)).buffer_unordered(AT_ONCE);
        let results: Vec<Result<(), Failure>> = updates.collect().await;
        results.into_iter().collect::<Result<(), _>>()?;
    }
    interrupted.abort();
    let judged = drills
        .iter()
        .filter(|drill| !regions::has_too_few_requests(drill));
    let passed = judged
        .clone()
        .filter(|drill| drill.state() == DrillState::Passed)
        .count();
    let all = judged.count();
    io.answer(output, &ListDrillsResponse { drills }, regions::drills)?;
    if all > 0 && passed == all {
        Ok(())
    } else {
        Err(Failure::NotPassed(format!(
            "the drill did not pass: {all} services had enough requests to be judged, and \
             {passed} of them passed"
        )))
    }
}

/// Starts a drill for each service that has traffic in the region and can fail over. Prints a
/// warning for each service whose drill cannot run.
async fn start(client: &Client, io: &mut Io<'_>, args: Failover) -> Result<Vec<Drill>, Failure> {
    let region = args.region.clone();
    let template = start_request(client, args)?;
    let mut starts = Vec::new();
    for loss in predict(client, &region, None, None).await?.services {
        let service = loss.service;
        let prediction = loss.peak.unwrap_or_default();
        if prediction.writes_wait && !template.break_glass {
            io.warn(&format!(
                "skipping {service}: {region} is its write region, so a drill would reject its \
                 writes; to drill it anyway, add --break-glass"
            ))?;
        } else if prediction.fate() > Fate::Shed {
            io.warn(&format!("skipping {service}: {}", prediction.summary))?;
        } else if prediction.fate() != Fate::Unaffected && prediction.demand_per_second > 0.0 {
            let request = client.request(StartDrillRequest {
                backend: format!("{service}/{region}"),
                ..template.clone()
            });
            starts.push(async move {
                let answer = client.operator().start_drill(request).await;
                (service, client.answer(answer))
            });
        }
    }
    let answers: Vec<_> = stream::iter(starts).buffered(AT_ONCE).collect().await;
    let (mut drills, mut refusal) = (Vec::new(), None);
    for (service, answer) in answers {
        match answer {
            Ok(answer) => drills.extend(answer.drill),
            Err(failure) => io.warn(&format!("skipping {service}: {}", refusal.insert(failure)))?,
        }
    }
    if drills.is_empty() {
        return Err(refusal.unwrap_or_else(|| {
            Failure::Refused(format!(
                "no service has both traffic in {region} and another region to fail over to"
            ))
        }));
    }
    writeln!(
        io.notes,
        "injecting the fault into {region} for {} services; press Ctrl-C to stop",
        drills.len()
    )?;
    Ok(drills)
}
