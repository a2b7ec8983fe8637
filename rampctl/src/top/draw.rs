//! The picture of a moment: what is known and what the operator looks at go in, a frame comes out.

mod board;
mod over;
mod report;
mod table;

use ratatui::{Frame, layout::Rect, style::Modifier, text::Line};

use super::{
    fleet::Fleet,
    screen::{Page, Screen},
    text::{line, look},
};
use crate::{
    style::{Tone, Word},
    view::Eye,
    words,
    wrap::wrap,
};

/// From this age on, the picture is not live.
const LIVE: u64 = 4;

pub(super) fn picture(frame: &mut Frame<'_>, fleet: &Fleet, screen: &Screen, eye: Eye) {
    let area = frame.area();
    match &screen.page {
        Page::Report(shown) => report::report(frame, fleet, screen, shown, eye),
        Page::Help => over::help(frame, area, eye),
        Page::Fleet => board::board(frame, area, fleet, screen, eye),
    }
    if let Some(form) = &screen.form {
        over::form(frame, area, form, eye);
    }
}

/// Takes lines from the top of an area.
fn take(area: &mut Rect, height: usize) -> Rect {
    let height = u16::try_from(height).unwrap_or(u16::MAX).min(area.height);
    let taken = Rect { height, ..*area };
    area.y += height;
    area.height -= height;
    taken
}

/// Writes lines from the top of an area, as many as fit.
fn write(frame: &mut Frame<'_>, mut area: Rect, lines: impl IntoIterator<Item = Line<'static>>) {
    for line in lines {
        if area.height == 0 {
            return;
        }
        let place = take(&mut area, 1);
        frame.render_widget(line, place);
    }
}

/// Words on the left, and others at the right end.
fn spread(left: Vec<Word>, right: Word, width: u16) -> Vec<Word> {
    let used: usize = left.iter().map(Word::width).sum();
    let gap = usize::from(width).saturating_sub(used + right.width());
    let mut all = left;
    all.extend([Word::plain(" ".repeat(gap)), right]);
    all
}

/// How old the picture is.
fn age(fleet: &Fleet, eye: Eye) -> Word {
    let Some(heard) = fleet.heard else {
        return Word::new("…", Tone::Faint);
    };
    let old = eye.now.duration_since(heard).unwrap_or_default();
    match old.as_secs() {
        0..LIVE if fleet.silent.is_none() => Word::new("✓ live", Tone::Good),
        secs => {
            let age = words::duration(std::time::Duration::from_secs(secs));
            Word::new(format_args!("▲ {age} old"), Tone::Bad)
        }
    }
}

/// Since when no control plane answers, and what that means.
fn silence(fleet: &Fleet, width: u16, eye: Eye) -> Vec<Line<'static>> {
    let Some(why) = &fleet.silent else {
        return Vec::new();
    };
    let since = words::clock(fleet.heard.map(Into::into));
    let since = since.get(11..19).unwrap_or("the start");
    let text = match fleet.refused {
        true => format!(
            "▲ The control plane has refused to answer since {since} UTC: {why}. This is the last \
             picture."
        ),
        false => format!(
            "▲ No control plane has answered since {since} UTC: {why}. Gateways go on with its \
             last decisions. This is the last picture; it comes back by itself."
        ),
    };
    let lines = wrap(&[Word::new(text, Tone::Bad)], width.into());
    lines.iter().map(|words| line(words, eye.colour)).collect()
}

/// The keys of a page, in the last line, or what the last change led to.
fn keys(screen: &Screen, keys: &str, eye: Eye) -> Line<'static> {
    match screen.said.as_str() {
        "" => line(&[Word::new(keys, Tone::Faint)], eye.colour),
        said => line(&[Word::plain(said)], eye.colour)
            .style(look(Tone::Plain, eye.colour).add_modifier(Modifier::BOLD)),
    }
}

/// The last line while a search is typed.
fn typed(search: &str) -> Line<'static> {
    Line::raw(format!("/{search}▏  Enter keep  Esc show all"))
}
