//! Events: the latest, and new ones as they happen.

use std::{collections::BTreeSet, time::SystemTime};

use rampmeter_api::v1::{Event, ListEventsRequest, ListEventsResponse, WatchEventsRequest};

use crate::{
    cli::Output, client::Client, commands::Io, failure::Failure, view::events as view, words,
};

/// Events asked for at a time where many may be out of range.
const PAGE_SIZE: u32 = 1000;

/// Most events that are folded.
pub(crate) const FOLDED: u32 = 5000;

/// Printed events that are remembered, in case another control plane sends them again.
const REMEMBERED: usize = 5000;

/// A filter for events.
pub(crate) struct Wanted {
    /// About this backend; all when empty.
    pub(crate) backend: String,
    /// About this service as a whole; all when empty.
    pub(crate) service: String,
    pub(crate) since: Option<SystemTime>,
    pub(crate) until: Option<SystemTime>,
    /// Of those, the latest.
    pub(crate) limit: u32,
}

impl Wanted {
    fn is_too_old(&self, event: &Event) -> bool {
        time(event) < self.since
    }

    fn is_in_range(&self, event: &Event) -> bool {
        !self.is_too_old(event) && self.until.is_none_or(|until| time(event) <= Some(until))
    }

    /// Says that there are none: `no events of payments from 2026-11-23 14:00:00.000 UTC`.
    fn none(&self) -> String {
        let mut text = "no events".to_owned();
        for (word, value) in [
            (" of ", self.backend.clone()),
            (" of ", self.service.clone()),
            (" from ", shown(self.since)),
            (" until ", shown(self.until)),
        ] {
            if !value.is_empty() {
                text = text + word + &value;
            }
        }
        text
    }

    /// Oldest first.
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

/// In UTC; empty if there is none.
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

/// As [`past`], with each event's repeats in its line; `wanted.limit` counts lines.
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
        writeln!(io.notes, "Repeats are folded; --limit 1000 lists each.")?;
    }
    Ok(())
}

/// The latest, then new ones for ever; continues at another control plane, if there is one, when
/// the stream ends.
pub(crate) async fn follow(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    wanted: &Wanted,
) -> Result<(), Failure> {
    let mut client = client.clone();
    let mut printed = BTreeSet::new();
    let mut print = |event: Event| {
        // Ids are sorted by time.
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

/// The latest, then new ones until the stream ends.
pub(crate) async fn follow_one(
    client: &Client,
    wanted: &Wanted,
    print: &mut impl FnMut(Event) -> Result<(), Failure>,
) -> Result<std::convert::Infallible, Failure> {
    // Listen first and ask for the past second, so that nothing falls between.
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
