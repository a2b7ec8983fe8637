//! Draws the main page of `rampctl top`. Problems come first, followed by the table of backends,
//! the details of the selected backend, and recent events.

use rampmeter_api::v1::Backend;
use rampmeter_api::v1::{ProblemKind, ProblemSubject};
use ratatui::{Frame, layout::Rect, style::Modifier, text::Line};

use super::{
    age,
    headline::headline,
    keys, silence, spread,
    table::{self, fit},
    take, typed, write,
};
use crate::{
    style::{Tone, Word},
    top::{
        condition::{self, Condition},
        fleet::{Fleet, service_of},
        screen::Screen,
        text::line,
    },
    view::{Eye, events, regions},
    words,
    wrap::cut,
};

/// The height, in lines, of the panel that describes the selected backend: one line for the title,
/// two for the cause of its state, one for the impact on clients, and one for what happens next.
/// Advice takes up to two more lines from the list of events.
const STORY: usize = 5;

/// The maximum number of events to render, which is enough to fill a very tall terminal.
const MOST_EVENTS: usize = 100;

pub(super) fn board(
    frame: &mut Frame<'_>,
    mut area: Rect,
    fleet: &Fleet,
    screen: &Screen,
    eye: Eye,
) {
    let height = usize::from(area.height);
    let width = area.width;
    let lines = |words: Vec<Vec<Word>>| words.into_iter().map(|words| line(&words, eye.colour));
    let age = age(fleet, eye);
    let headline = fit(
        &headline(fleet),
        usize::from(width).saturating_sub(age.width()),
    );
    let head = [spread(vec![headline], age, width), figures(fleet)];
    write(frame, take(&mut area, 2), lines(head.into()));
    let notice = silence(fleet, width, eye);
    write(frame, take(&mut area, notice.len()), notice);
    let problems = problems(fleet, (height / 8).max(2));
    write(frame, take(&mut area, problems.len()), lines(problems));

    let rows = fleet.rows(&screen.filter);
    let chosen = screen.position(rows.iter().map(|(one, _)| one.name.as_str()));
    // Reserve space below the table of backends. The list of events gets at least a fifth of the
    // screen, plus any space that the table does not need.
    let below = STORY + 2 + height / 5;
    let height = usize::from(area.height).saturating_sub(below).max(4);
    let rect = take(&mut area, height.min(rows.len().max(1) + 1));
    write(frame, rect, table::rows(fleet, &rows, chosen, rect, eye));

    let last = usize::from(area.height.saturating_sub(1));
    let mut rest = take(&mut area, last);
    if let Some((backend, condition)) = rows.get(chosen) {
        let story = story(fleet, backend, *condition, width, eye);
        write(frame, take(&mut rest, STORY.max(story.len())), story);
    }
    write(frame, rest, happened(fleet, width, eye));
    let line = match (screen.is_typing, screen.filter.as_str()) {
        (true, filter) => typed(filter),
        (_, "") => keys(
            screen,
            "Tab pages  Enter explain  / find  o override  d drain  u undo  ? help  q quit",
            eye,
        ),
        (_, filter) => {
            let text = format!("filter \"{filter}\": Esc clear  Enter explain  ? help  q quit");
            keys(screen, &text, eye)
        }
    };
    write(frame, area, [line]);
}

/// Returns the fleet's summary line: the request rate, the share of requests not served, the number
/// of agents in sync, and whether the control plane's data store is available.
fn figures(fleet: &Fleet) -> Vec<Word> {
    let traffic = fleet.services.values().filter_map(|one| one.traffic);
    let mut wanted = 0.0;
    let mut lost = 0.0;
    for one in traffic {
        lost += condition::lost(&one);
        wanted += condition::lost(&one) + one.succeeded_per_second;
    }
    let all = &fleet.all;
    let tone = |is_bad| if is_bad { Tone::Bad } else { Tone::Plain };
    let share = if wanted > 0.0 { lost / wanted } else { 0.0 };
    let store = if all.store_available {
        "store available"
    } else {
        "store NOT available"
    };
    let agents = format!("{} of {} agents in sync", all.agents_in_sync, all.agents);
    let gap = || Word::plain("   ");
    vec![
        Word::plain(format_args!("{} requests/s", words::rate(wanted))),
        gap(),
        Word::new(
            format_args!("{} not served", words::percent(share)),
            tone(lost > 0.0),
        ),
        gap(),
        Word::new(agents, tone(all.agents_in_sync < all.agents)),
        gap(),
        Word::new(store, tone(!all.store_available && !all.store.is_empty())),
    ]
}

/// Returns at most `room` warning lines for the problems of the fleet and its agents.
fn problems(fleet: &Fleet, room: usize) -> Vec<Vec<Word>> {
    let agents = fleet.agents.agents.iter().filter_map(condition::trouble);
    // Reword a backend's outage warning so that the numbers of failed and rejected requests come
    // first, because a narrow terminal cuts off the end of long lines.
    let cost_first = |about: ProblemSubject| {
        let outage = fleet.outages.get(&about.name)?;
        (about.kind() == ProblemKind::Outage && outage.drill_id.is_empty()).then(|| {
            format!(
                "{}: {} failed, {} rejected; {}",
                about.name, outage.failed_requests, outage.refused_requests, outage.headline
            )
        })
    };
    // For the first region that is down, show only the details, because its headline is already the
    // page's top line.
    let down = regions::ongoing(&fleet.region_outages).enumerate();
    let down = Vec::from_iter(down.map(|(at, region)| match at {
        0 => region.details.clone(),
        _ => format!("{}: `rampctl regions`", region.summary),
    }));
    let is_shown = !down.is_empty();
    let others = fleet.all.problems_with_subjects();
    let others = others.filter(|(_, about)| !is_shown || about.kind() != ProblemKind::RegionOutage);
    let others = others.map(|(text, about)| cost_first(about).unwrap_or_else(|| text.to_owned()));
    let mut all: Vec<_> = down.into_iter().chain(others).chain(agents).collect();
    if all.len() > room {
        let more = all.len() - (room - 1);
        all.truncate(room - 1);
        all.push(format!(
            "{more} more problems: see `rampctl status` and `rampctl agents`"
        ));
    }
    let word = |text| Word::new(format_args!("▲ {text}"), Tone::Warn);
    all.into_iter().map(|text| vec![word(text)]).collect()
}

/// Returns the details of the selected backend: the cause of its state, the impact on clients, and
/// what happens next.
fn story(
    fleet: &Fleet,
    backend: &Backend,
    is: Condition,
    width: u16,
    eye: Eye,
) -> Vec<Line<'static>> {
    let service = service_of(&backend.name);
    let traffic = fleet
        .services
        .get(service)
        .and_then(|one| one.traffic.as_ref());
    let title = format!(
        "{} {} for {}",
        backend.name,
        is.word,
        condition::since(backend, &fleet.outages, eye.now)
    );
    let mut lines = vec![Line::raw(title).style(Modifier::BOLD)];
    let incident = fleet.incident(service);
    let mut causes = incident.into_iter().flat_map(|one| &one.causes);
    let of_service = causes.find(|one| one.backend.is_empty());
    let of_service = of_service.map(|one| one.summary.as_str());
    let fault = fleet.fault(backend).or(of_service);
    let answers = [
        ("Cause ", condition::why(backend, &fleet.outages, fault), 2),
        ("Impact", condition::hurt(service, traffic, incident), 1),
        ("Next  ", condition::next(backend, eye), 1),
    ];
    let advice = incident.map(|incident| ("Advice", incident.advice.clone(), 2));
    for (name, answer, most) in answers.into_iter().chain(advice) {
        let words = [
            Word::new(name, Tone::Faint),
            Word::plain(format!("  {answer}")),
        ];
        let wrapped = cut(&words, width.into(), most);
        lines.extend(wrapped.iter().map(|words| line(words, eye.colour)));
    }
    lines
}

/// Returns the list of recent events, with at most two lines for each event.
fn happened(fleet: &Fleet, width: u16, eye: Eye) -> Vec<Line<'static>> {
    let folded = fleet.folded_events();
    let events = folded.iter().take(MOST_EVENTS).flat_map(|event| {
        let clock = words::utc(event.event_time, "%T");
        let what = events::what(event);
        let words = [
            Word::new(format_args!("{clock} "), Tone::Faint),
            fit(&what, what.width() + 2),
            Word::plain(&event.summary),
        ];
        let lines = cut(&words, width.into(), 2).into_iter();
        lines.map(|words| line(&words, eye.colour))
    });
    let title = Line::raw("Events (UTC)").style(Modifier::BOLD);
    [title].into_iter().chain(events).collect()
}
