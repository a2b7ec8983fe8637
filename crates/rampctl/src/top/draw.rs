//! Renders one frame of `rampctl top` from the fleet's data and the state of the user interface.

mod board;
mod headline;
mod over;
mod report;
mod table;

use ratatui::{Frame, layout::Rect, style::Modifier, text::Line};

use super::{
    fleet::Fleet,
    screen::{Page, Screen},
    text::{line, style_of},
};
use crate::{
    style::{Tone, Word},
    view::Eye,
    words,
    wrap::wrap,
};

/// The age, in seconds, at which the displayed data is marked as stale instead of live.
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

/// Removes up to `height` lines from the top of `area`, and returns them as a separate area.
fn take(area: &mut Rect, height: usize) -> Rect {
    let height = u16::try_from(height).unwrap_or(u16::MAX).min(area.height);
    let taken = Rect { height, ..*area };
    area.y += height;
    area.height -= height;
    taken
}

/// Draws `lines` from the top of `area`, dropping those that do not fit.
fn write(frame: &mut Frame<'_>, mut area: Rect, lines: impl IntoIterator<Item = Line<'static>>) {
    for line in lines {
        if area.height == 0 {
            return;
        }
        let rect = take(&mut area, 1);
        frame.render_widget(line, rect);
    }
}

/// Builds a line of `width` columns, with `left` aligned to the left and `right` to the right.
fn spread(left: Vec<Word>, right: Word, width: u16) -> Vec<Word> {
    let used: usize = left.iter().map(Word::width).sum();
    let gap = usize::from(width).saturating_sub(used + right.width());
    let mut all = left;
    all.extend([Word::plain(" ".repeat(gap)), right]);
    all
}

/// Returns the status indicator for the displayed fleet data: "live" if the data is fresh, or the
/// data's age if it is stale.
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

/// Returns the lines of the warning shown while the control plane is unreachable or rejects
/// rampctl's requests. Returns no lines while the control plane responds normally.
fn silence(fleet: &Fleet, width: u16, eye: Eye) -> Vec<Line<'static>> {
    let Some(why) = &fleet.silent else {
        return Vec::new();
    };
    let since = fleet
        .heard
        .map_or("startup".to_owned(), |at| words::utc(Some(at.into()), "%T"));
    let text = if fleet.refused {
        format!(
            "▲ The control plane has rejected requests since {since} UTC: {why}. Showing the \
             last known state."
        )
    } else {
        format!(
            "▲ No control plane has responded since {since} UTC: {why}. Gateways keep applying \
             the last decisions. Showing the last known state while reconnecting."
        )
    };
    let lines = wrap(&[Word::new(text, Tone::Bad)], width.into());
    lines.iter().map(|words| line(words, eye.colour)).collect()
}

/// Returns the bottom line of the screen: the result of the user's last override or drain if there
/// is one to show, or else the keyboard hints in `keys`.
fn keys(screen: &Screen, keys: &str, eye: Eye) -> Line<'static> {
    match screen.said.as_str() {
        "" => line(&[Word::new(keys, Tone::Faint)], eye.colour),
        said => line(&[Word::plain(said)], eye.colour)
            .style(style_of(Tone::Plain, eye.colour).add_modifier(Modifier::BOLD)),
    }
}

/// Returns the bottom line of the screen while the user is typing a search.
fn typed(search: &str) -> Line<'static> {
    Line::raw(format!("/{search}▏  Enter confirm  Esc clear"))
}
