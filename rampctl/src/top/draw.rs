//! The picture of a moment: what is known and what the operator looks at go in, a frame comes out.

mod board;
mod over;
mod table;

use ratatui::{Frame, layout::Rect, style::Modifier, text::Line};

use super::{
    condition,
    fleet::Fleet,
    screen::{Page, Screen},
    text::{line, look, page},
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
        Page::Explanation { name, top } => explanation(frame, fleet, screen, name, *top, eye),
        Page::Help => over::help(frame, area, eye),
        Page::Fleet | Page::Finding => board::board(frame, area, fleet, screen, eye),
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

fn explanation(
    frame: &mut Frame<'_>,
    fleet: &Fleet,
    screen: &Screen,
    name: &str,
    top: usize,
    eye: Eye,
) {
    let mut area = frame.area();
    let is = fleet.backends.get(name).map(condition::Condition::of);
    let badge = is.map_or_else(Word::default, condition::Condition::badge);
    let title = vec![Word::plain(name), Word::plain("  "), badge];
    let title = spread(title, age(fleet, eye), area.width);
    let title = line(&title, eye.colour).style(Modifier::BOLD);
    write(frame, take(&mut area, 1), [title]);
    let notice = silence(fleet, area.width, eye);
    write(frame, take(&mut area, notice.len()), notice);
    let height = area.height.saturating_sub(1);
    let body = take(&mut area, height.into());
    let text = match &fleet.explained {
        (of, text) if of == name => text.as_str(),
        _ => "Asking the control plane…",
    };
    let all = page(text, body.width.into());
    // Fewer lines than when it was scrolled, perhaps.
    let top = top.min(all.len().saturating_sub(1));
    let shown = all.iter().skip(top).map(|words| line(words, eye.colour));
    write(frame, body, shown);
    let more = match all.len().saturating_sub(top + usize::from(body.height)) {
        0 => String::new(),
        lines => format!("{} below  ", words::count(lines as u32, "line")),
    };
    let text = format!("{more}↑↓ scroll  o override  d drain  u undo  Esc back");
    write(frame, area, [keys(screen, &text, eye)]);
}
