//! Implements `rampctl events`, which lists recent events and can follow new ones as they happen.

use std::{collections::BTreeSet, time::SystemTime};

use rampmeter_api::v1::{Event, ListEventsRequest, ListEventsResponse, WatchEventsRequest};

use crate::{
    cli::Output, client::Client, commands::Io, failure::Failure, view::events as view, words,
};

/// The number of events requested per page. Pages are large because rampctl applies `--since` and
/// `--until` itself, and may discard many of the fetched events.
const PAGE_SIZE: u32 = 1000;

/// The maximum number of events to fetch when repeated events are combined into one line. The limit
/// is high because many events may then produce only a few lines.
pub(crate) const FOLDED: u32 = 5000;

/// The number of printed event IDs to remember, so that events are not printed twice after a
/// reconnection.
const REMEMBERED: usize = 5000;

/// A filter that selects which of the control plane's events to fetch and show.
pub(crate) struct Wanted {
    /// The backend whose events are wanted, or empty for no filter.
    pub(crate) backend: String,
    /// The service whose service-wide events are wanted, or empty for no filter.
    pub(crate) service: String,
    pub(crate) since: Option<SystemTime>,
    pub(crate) until: Option<SystemTime>,
    /// The maximum number of matching events to return. The most recent ones are kept.
    pub(crate) limit: u32,
}

impl Wanted {
    fn is_too_old(&self, event: &Event) -> bool {
        time(event) < self.since
    }

    fn is_in_range(&self, event: &Event) -> bool {
        !self.is_too_old(event) && self.until.is_none_or(|until| time(event) <= Some(until))
    }

    /// Returns the message to print when no events match this filter, such as `no events for
    /// payments from 2026-11-23 14:00:00.000 UTC`.
    fn none(&self) -> String {
        let mut text = "no events".to_owned();
        for (word, value) in [
            (" for ", self.backend.clone()),
            (" for ", self.service.clone()),
            (" from ", shown(self.since)),
            (" until ", shown(self.until)),
        ] {
            if !value.is_empty() {
                text = text + word + &value;
            }
        }
        text
    }

    /// Fetches the most recent matching events, and returns them oldest first.
    async fn list(&self, client: &Client) -> Result<ListEventsResponse, Failure> {
        let all = self.since.is_none() && self.until.is_none();
        let mut request = ListEventsRequest {
            backend: self.backend.clone(),
            service: self.service.clone(),
            page_size: if all {
                self.limit.min(PAGE_SIZE)
            } else {
                PAGE_SIZE
            },
            page_token: String::new(),
        };
        let mut found = ListEventsResponse::default();
        loop {
            let call = client.request(request.clone());
            let page = client.answer(client.fleet().list_events(call).await)?;
            let at_end = page.next_page_token.is_empty();
            let past = at_end
                || (all && self.limit <= PAGE_SIZE)
                || page.events.iter().any(|event| self.is_too_old(event));
            let events = page.events.into_iter();
            found.events.extend(events.filter(|e| self.is_in_range(e)));
            found.next_page_token = page.next_page_token;
            if past || found.events.len() >= self.limit as usize {
                break;
            }
            request.page_token.clone_from(&found.next_page_token);
        }
        found.events.truncate(self.limit as usize);
        found.events.reverse();
        Ok(found)
    }
}

/// Formats a time in UTC, or returns an empty string for `None`.
fn shown(at: Option<SystemTime>) -> String {
    at.map_or_else(String::new, |at| words::clock(Some(at.into())) + " UTC")
}

fn time(event: &Event) -> Option<SystemTime> {
    event.event_time.and_then(|at| at.try_into().ok())
}

pub(crate) async fn past(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    wanted: &Wanted,
) -> Result<(), Failure> {
    let past = wanted.list(client).await?;
    io.answer(output, &past, |past, eye| {
        view::table(past.events.iter(), "", eye)
    })?;
    if past.events.is_empty() {
        writeln!(io.notes, "{}", wanted.none())?;
    }
    Ok(())
}

/// Prints past events like [`past`], but combines repeated events into one line. `wanted.limit`
/// limits the number of printed lines instead of the number of events.
pub(crate) async fn folded(
    client: &Client,
    io: &mut Io<'_>,
    wanted: Wanted,
) -> Result<(), Failure> {
    let lines = wanted.limit as usize;
    let wanted = Wanted {
        limit: FOLDED,
        ..wanted
    };
    let events = wanted.list(client).await?.events;
    let count = events.len();
    let folded = view::folded(events);
    let shown = &folded[folded.len().saturating_sub(lines)..];
    io.print(&view::table(shown.iter(), "", io.eye()))?;
    if count == 0 {
        writeln!(io.notes, "{}", wanted.none())?;
    } else if count > folded.len() {
        writeln!(
            io.notes,
            "Repeated events are combined; use --limit 1000 to list them separately."
        )?;
    }
    Ok(())
}

/// Prints recent events, then new ones until interrupted. If the stream breaks, reconnects to any
/// listed control plane that is reachable.
pub(crate) async fn follow(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    wanted: &Wanted,
) -> Result<(), Failure> {
    let mut client = client.clone();
    let mut printed = BTreeSet::new();
    let mut print = |event: Event| {
        // Limit the size of the set of printed event IDs. The IDs sort by time, so removing the
        // first one forgets the oldest event.
        if printed.len() > REMEMBERED {
            printed.pop_first();
        }
        match (printed.insert(event.id.clone()), output) {
            (false, _) => Ok(()),
            (true, Output::Json) => io.json_line(&event),
            (true, Output::Table) => io.print(&view::line(&event, io.eye())),
        }
    };
    loop {
        let Err(failure) = follow_one(&client, wanted, &mut print).await;
        client = client.instead(failure).await?;
    }
}

/// Passes recent events to `print`, and then each new event until the stream breaks.
pub(crate) async fn follow_one(
    client: &Client,
    wanted: &Wanted,
    print: &mut impl FnMut(Event) -> Result<(), Failure>,
) -> Result<!, Failure> {
    // Subscribe before listing past events, so that no event is missed in between.
    let request = WatchEventsRequest {
        backend: wanted.backend.clone(),
        service: wanted.service.clone(),
    };
    let mut stream = client.answer(client.fleet().watch_events(request).await)?;
    for event in wanted.list(client).await?.events {
        print(event)?;
    }
    loop {
        let message = stream
            .message()
            .await
            .map_err(|status| client.failure(&status))?;
        if let Some(event) = message.ok_or_else(|| client.ended())?.event {
            print(event)?;
        }
    }
}
