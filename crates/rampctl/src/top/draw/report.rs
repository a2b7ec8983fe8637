//! Draws a scrollable text page of `rampctl top`, with a title above it and key hints below.

use ratatui::{Frame, style::Modifier};

use super::{age, keys, silence, spread, take, typed, write};
use crate::{
    style::{Tone, Word},
    top::{
        condition::Condition,
        fleet::Fleet,
        report::{Report, Topic},
        screen::Screen,
        text::line,
    },
    view::Eye,
    words,
};

pub(super) fn report(
    frame: &mut Frame<'_>,
    fleet: &Fleet,
    screen: &Screen,
    report: &Report,
    eye: Eye,
) {
    let mut area = frame.area();
    let title = spread(
        title(fleet, screen, &report.topic),
        age(fleet, eye),
        area.width,
    );
    let title = line(&title, eye.colour).style(Modifier::BOLD);
    write(frame, take(&mut area, 1), [title]);
    let notice = silence(fleet, area.width, eye);
    write(frame, take(&mut area, notice.len()), notice);
    let height = area.height.saturating_sub(1);
    let body = take(&mut area, height.into());
    let all = report.lines(fleet, body.width.into(), eye);
    // Clamp the scroll position, because the page may have become shorter since the user scrolled.
    let top = report.top.min(all.len().saturating_sub(1));
    let shown = all.iter().skip(top).map(|words| line(words, eye.colour));
    write(frame, body, shown);
    let below = all.len().saturating_sub(top + usize::from(body.height));
    let last = if screen.is_typing {
        typed(&report.search)
    } else {
        keys(screen, &hints(report, below), eye)
    };
    write(frame, area, [last]);
}

/// Returns the page title. A backend's page shows the backend's name and state. Every other page
/// shows the list of tabs, with the open tab in brackets.
fn title(fleet: &Fleet, screen: &Screen, open: &Topic) -> Vec<Word> {
    if let Topic::Backend(name) = open {
        let is = fleet.backends.get(name).map(|one| fleet.condition(one));
        let badge = is.map_or_else(Word::default, Condition::badge);
        return vec![Word::plain(name), Word::plain("  "), badge];
    }
    let word = |tab: &Option<Topic>| {
        let title = tab.as_ref().map_or("Fleet", Topic::title);
        if tab.as_ref() == Some(open) {
            Word::plain(format_args!("[{title}]"))
        } else {
            Word::new(format_args!(" {title} "), Tone::Faint)
        }
    };
    screen.tabs(fleet).iter().map(word).collect()
}

fn hints(report: &Report, below: usize) -> String {
    let more = match below {
        0 => String::new(),
        lines => format!("{} below  ", words::count(lines as u32, "line")),
    };
    let keys = match &report.topic {
        Topic::Backend(_) => "o override  d drain  u undo  Esc back",
        _ if !report.search.is_empty() => &format!("filter \"{}\": Esc clear", report.search),
        topic if topic.has_search() => "Tab next page  / find  Esc back",
        _ => "Tab next page  Esc back",
    };
    format!("{more}↑↓ scroll  {keys}")
}
