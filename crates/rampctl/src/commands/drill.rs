//! Implements `rampctl drill`: starts drills, follows their progress, and prints their reports. A
//! drill injects a fault into a backend to test failover.

mod whole_region;

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use rampmeter_api::v1::{
    Drill, DrillFault, DrillGuard, DrillState, Event, EventKind, GetDrillRequest, GetDrillResponse,
    ListDrillsRequest, ListDrillsResponse, ListEventsRequest, StartDrillRequest, StopDrillRequest,
    WatchEventsRequest, WatchEventsResponse,
};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::Streaming;

pub(super) use self::whole_region::whole_region;
use super::Io;
use crate::commands::PAGE_SIZE;
use crate::{
    cli::{Failover, Fault, Output, Why},
    client::Client,
    failure::Failure,
    view::{drills, events},
    words,
};

/// The interval between polls of a running drill's state.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// How long the control plane may be unreachable before rampctl stops following a drill.
const PATIENCE: Duration = Duration::from_secs(10);
/// The maximum number of pages to read when searching a service's events for past drills. The
/// events that a control plane stores fill at most two pages, so this limit leaves a margin.
const EVENT_PAGES: usize = 5;
const BY_CTRL_C: &str = "ended with Ctrl-C";

pub(super) async fn failover(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    args: Failover,
) -> Result<(), Failure> {
    let never: super::Interrupt = Box::pin(std::future::pending());
    // Install the Ctrl-C handler before the drill starts, so that an interrupt stops the drill
    // instead of leaving it running.
    let mut interrupted = tokio::spawn(std::mem::replace(&mut io.interrupt, never));
    let everything = WatchEventsRequest::default();
    let events = client.answer(client.fleet().watch_events(everything).await)?;
    let service = args.service.clone().unwrap_or_default();
    let request = client.request(start_request(client, args)?);
    let answer = client.answer(client.operator().start_drill(request).await)?;
    let mut drill = answer.drill.unwrap_or_default();
    if output == Output::Table {
        io.print(&drills::started(&drill))?;
    }
    let mut following = Following {
        client,
        service,
        events: Some(events),
        answered: Instant::now(),
    };
    let mut poll = interval(CHECK_EVERY);
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stopping = false;
    while drill.state() == DrillState::Running {
        tokio::select! {
            event = following.event() => if output == Output::Table {
                io.print(&events::line(&event, io.eye()))?;
            },
            _ = poll.tick() => drill = following.poll(drill).await?,
            _ = &mut interrupted, if !stopping => {
                stopping = true;
                writeln!(io.notes, "stopping the drill")?;
                drill = following.stop(drill, BY_CTRL_C).await?;
            }
        }
    }
    interrupted.abort();
    let answer = GetDrillResponse { drill: Some(drill) };
    io.answer(output, &answer, |answer, eye| {
        format!("\n{}", drills::render(answer, eye))
    })?;
    match answer.drill.unwrap_or_default() {
        passed if passed.state() == DrillState::Passed => Ok(()),
        other => Err(Failure::NotPassed(format!(
            "the drill did not pass: {}",
            drills::ending(&other)
        ))),
    }
}

fn start_request(client: &Client, args: Failover) -> Result<StartDrillRequest, Failure> {
    let fault = match (args.fault, args.delay) {
        (None | Some(Fault::Delay), Some(_)) | (Some(Fault::Delay), None) => DrillFault::Delay,
        (None | Some(Fault::Dead), None) => DrillFault::Dead,
        (Some(Fault::Error), None) => DrillFault::Error,
        (Some(Fault::Dead | Fault::Error), Some(_)) => {
            let message = "--delay can only be used with --fault delay";
            return Err(Failure::Refused(message.to_owned()));
        }
    };
    Ok(StartDrillRequest {
        backend: format!("{}/{}", args.service.unwrap_or_default(), args.region),
        fault: fault.into(),
        share: args.share,
        delay: args.delay.and_then(|delay| delay.try_into().ok()),
        pops: args.pops,
        duration: args.duration.try_into().ok(),
        guard: Some(DrillGuard {
            min_success_rate: args.min_success,
            max_latency_p99: args.max_p99.and_then(|p99| p99.try_into().ok()),
            grace: args.grace.try_into().ok(),
        }),
        success_rate: args.success,
        break_glass: args.break_glass,
        reason: args.why.reason,
        actor: client.actor(args.why.actor),
    })
}

/// The state needed to follow a running drill and print its progress.
struct Following<'a> {
    client: &'a Client,
    service: String,
    /// The stream of events from the control plane, or `None` once the stream has closed. rampctl
    /// then keeps polling the drill without printing events.
    events: Option<Streaming<WatchEventsResponse>>,
    /// The time of the control plane's last successful response, used to decide when to give up on
    /// an unreachable control plane.
    answered: Instant,
}

impl Following<'_> {
    /// Waits for the next event about the drilled service. This method is cancel safe.
    async fn event(&mut self) -> Event {
        while let Some(stream) = &mut self.events {
            match stream.message().await {
                Ok(Some(message)) => match message.event {
                    Some(event) if is_about(&event, &self.service) => return event,
                    _ => {}
                },
                Ok(None) | Err(_) => self.events = None,
            }
        }
        std::future::pending().await
    }

    /// Fetches the drill's current state. If the call fails, returns `drill` unchanged, so that a
    /// brief outage of the control plane is tolerated. Returns an error if the drill is unknown or
    /// the control plane has not responded for the duration `PATIENCE`.
    async fn poll(&mut self, drill: Drill) -> Result<Drill, Failure> {
        let request = self.client.request(GetDrillRequest {
            id: drill.id.clone(),
        });
        let answer = self.client.fleet().get_drill(request).await;
        match self.client.answer(answer) {
            Ok(answer) => {
                self.answered = Instant::now();
                Ok(answer.drill.unwrap_or(drill))
            }
            Err(failure @ Failure::NotFound(_)) => Err(failure),
            Err(_) if self.answered.elapsed() < PATIENCE => Ok(drill),
            Err(failure) => Err(left_alone(&drill, &failure)),
        }
    }

    /// Asks the control plane to stop the drill. If the request is rejected because the drill has
    /// just finished, fetches the drill's final state instead.
    async fn stop(&mut self, drill: Drill, reason: &str) -> Result<Drill, Failure> {
        let request = self.client.request(StopDrillRequest {
            id: drill.id.clone(),
            reason: reason.to_owned(),
            actor: self.client.actor(None),
        });
        let answer = self.client.operator().stop_drill(request).await;
        match self.client.answer(answer) {
            Ok(answer) => Ok(answer.drill.unwrap_or(drill)),
            Err(Failure::Refused(_)) => self.poll(drill).await,
            Err(failure) => Err(left_alone(&drill, &failure)),
        }
    }
}

fn left_alone(drill: &Drill, failure: &Failure) -> Failure {
    Failure::LeftAlone {
        until: words::clock(drill.end_time),
        why: failure.to_string(),
    }
}

/// Returns whether `event` concerns `service` or one of its backends.
fn is_about(event: &Event, service: &str) -> bool {
    let of_backend = event.backend.split('/').next() == Some(service);
    of_backend || event.service == service
}

pub(super) async fn list(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    service: Option<String>,
    history: bool,
) -> Result<(), Failure> {
    let mut answer = last_of_each(client, service.clone().unwrap_or_default()).await?;
    if history {
        let services = service.map_or_else(|| drilled(&answer.drills), |one| [one].into());
        let mut known: BTreeSet<_> = answer.drills.iter().map(|drill| drill.id.clone()).collect();
        for service in services {
            let mut earlier = ended(client, service).await?;
            earlier.retain(|drill| known.insert(drill.id.clone()));
            answer.drills.extend(earlier);
        }
        let start = |drill: &Drill| drill.start_time.map(|at| (at.seconds, at.nanos));
        answer.drills.sort_by_key(|drill| Reverse(start(drill)));
    }
    io.answer(output, &answer, |answer, eye| {
        drills::table(&answer.drills).render(eye.colour)
    })
}

/// Fetches the running or most recent drill of `service`, or of every service if `service` is
/// empty.
pub(crate) async fn last_of_each(
    client: &Client,
    service: String,
) -> Result<ListDrillsResponse, Failure> {
    let request = client.request(ListDrillsRequest { service });
    client.answer(client.fleet().list_drills(request).await)
}

/// Returns the services that have ever had a drill, given each service's latest drill in `last`.
/// The set is complete, because the control plane always keeps a service's latest drill.
fn drilled(last: &[Drill]) -> BTreeSet<String> {
    let services = last
        .iter()
        .filter_map(|drill| drill.backend.split('/').next());
    services.map(str::to_owned).collect()
}

/// Returns a service's finished drills, newest first, by searching its stored events.
async fn ended(client: &Client, service: String) -> Result<Vec<Drill>, Failure> {
    let mut request = ListEventsRequest {
        service,
        page_size: PAGE_SIZE,
        ..ListEventsRequest::default()
    };
    let mut drills = Vec::new();
    for _ in 0..EVENT_PAGES {
        let call = client.request(request.clone());
        let page = client.answer(client.fleet().list_events(call).await)?;
        let events = page.events.into_iter();
        let ends = events.filter(|event| event.kind() == EventKind::DrillEnded);
        drills.extend(ends.filter_map(|event| event.drill));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    Ok(drills)
}

/// Searches the control plane's stored events for the drill `id`. This search is needed for old
/// drills, because only a service's latest drill can be fetched directly.
async fn earlier(client: &Client, id: &str) -> Result<Option<Drill>, Failure> {
    let last = last_of_each(client, String::new()).await?;
    for service in drilled(&last.drills) {
        let drills = ended(client, service).await?;
        if let Some(found) = drills.into_iter().find(|drill| drill.id == id) {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

pub(super) async fn show(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    id: String,
) -> Result<(), Failure> {
    let request = client.request(GetDrillRequest { id: id.clone() });
    let answer = match client.answer(client.fleet().get_drill(request).await) {
        Err(unknown @ Failure::NotFound(_)) => {
            let drill = earlier(client, &id).await?.ok_or(unknown)?;
            GetDrillResponse { drill: Some(drill) }
        }
        answer => answer?,
    };
    io.answer(output, &answer, drills::render)
}

pub(super) async fn stop(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    id: String,
    why: Why,
) -> Result<(), Failure> {
    let request = client.request(StopDrillRequest {
        id,
        reason: why.reason,
        actor: client.actor(why.actor),
    });
    let answer = client.answer(client.operator().stop_drill(request).await)?;
    let answer = GetDrillResponse {
        drill: answer.drill,
    };
    io.answer(output, &answer, drills::render)
}
