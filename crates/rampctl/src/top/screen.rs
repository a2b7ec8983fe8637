//! Holds the user interface state of `rampctl top`, and handles key presses. This module does no
//! I/O. If a key press requires an action, such as quitting, the handler returns a `Wish` for the
//! event loop to carry out.

use std::time::SystemTime;

use ratatui::{
    crossterm::event::{KeyCode, KeyEvent, KeyModifiers},
    layout::Size,
};

use super::{
    fleet::{Fleet, service_of},
    form::{Change, Done, Form, Kind, edit},
    report::{Query, Report, Topic},
};
use crate::Failure;
use crate::view::Eye;

/// The number of lines that a text page uses for its title and key hints.
pub(super) const FRAME: u16 = 2;

/// The page that is currently shown.
#[derive(Debug, Default)]
pub(super) enum Page {
    #[default]
    Fleet,
    Report(Report),
    Help,
}

#[derive(Debug, Default)]
pub(super) struct Screen {
    pub(super) size: Size,
    pub(super) page: Page,
    pub(super) filter: String,
    /// Whether the user is typing search text, so that key presses edit the backend filter or the
    /// open page's search instead of acting as shortcuts.
    pub(super) is_typing: bool,
    /// The name of the selected backend. If empty, the first row is selected.
    pub(super) chosen: String,
    pub(super) form: Option<Form>,
    /// The message to show in the bottom line of the screen, such as the result of the user's last
    /// override or drain.
    pub(super) said: String,
}

/// An action requested by a key press, which the event loop must carry out.
#[derive(Debug)]
pub(super) enum Wish {
    Leave,
    Change(Change),
}

impl Screen {
    /// Returns the topic of the open text page, if there is one.
    pub(super) fn topic(&self) -> Option<&Topic> {
        match &self.page {
            Page::Report(report) => Some(&report.topic),
            _ => None,
        }
    }

    /// Returns what the control plane must be asked for the open text page.
    pub(super) fn query(&self) -> Option<Query> {
        match &self.page {
            Page::Report(report) => Some(report.query()),
            _ => None,
        }
    }

    /// Returns the pages that the Tab key cycles through, including one page about a single
    /// service. If a service or backend page is open, that page determines the service. On other
    /// pages, the selected backend determines it.
    pub(super) fn tabs(&self, fleet: &Fleet) -> Vec<Option<Topic>> {
        if let Some(Topic::Backend(name) | Topic::Service(name)) = self.topic() {
            return Topic::tabs(Some(service_of(name)));
        }
        let rows = fleet.rows(&self.filter);
        let mut names = rows.iter().map(|(one, _)| one.name.as_str());
        Topic::tabs(names.nth(self.position(names.clone())).map(service_of))
    }

    /// Returns the row index of the selected backend, or 0 if it is not among `names`.
    pub(super) fn position<'a>(&self, mut names: impl Iterator<Item = &'a str>) -> usize {
        names.position(|name| name == self.chosen).unwrap_or(0)
    }

    /// Handles the control plane's response to the user's override or drain. On success, closes the
    /// form and shows the result in the bottom line. On failure, shows the error.
    pub(super) fn answer(&mut self, answer: Result<String, Failure>) {
        match answer {
            Ok(said) => {
                self.form = None;
                // Join the command's output into one status line, in reverse order. Commands print
                // their warnings last, so reversing keeps the warnings from being cut off at the
                // edge of the screen.
                let lines: Vec<&str> = said.trim().lines().rev().collect();
                self.said = lines.join("; ");
            }
            Err(failure) => {
                let offers_break_glass = matches!(failure, Failure::NeedsBreakGlass { .. });
                let why = match failure {
                    Failure::NeedsBreakGlass { problem, .. } => format!("rejected: {problem}"),
                    Failure::Unreachable { reason, .. } => {
                        format!("cannot reach a control plane: {reason}")
                    }
                    other => super::reason(other),
                };
                match &mut self.form {
                    Some(form) if offers_break_glass => form.offer_break_glass(why),
                    Some(form) => form.refuse(why),
                    None => self.said = why,
                }
            }
        }
    }

    pub(super) fn press(&mut self, key: KeyEvent, fleet: &Fleet) -> Option<Wish> {
        if key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL) {
            return Some(Wish::Leave);
        }
        if let Some(form) = &mut self.form {
            match form.press(key) {
                Done::Nothing => {}
                Done::Closed => self.form = None,
                Done::Confirmed(change) => return Some(Wish::Change(change)),
            }
            return None;
        }
        self.said.clear();
        match &self.page {
            _ if self.is_typing => self.find(key),
            Page::Help => self.page = Page::Fleet,
            _ if matches!(key.code, KeyCode::Tab | KeyCode::BackTab) => self.turn(key.code, fleet),
            _ if matches!(key.code, KeyCode::Char('?' | 'h')) => self.page = Page::Help,
            Page::Report(_) => self.read(key, fleet),
            Page::Fleet => return self.choose(key, fleet),
        }
        None
    }

    /// Switches to the next page for Tab, or to the previous one for Shift-Tab.
    fn turn(&mut self, code: KeyCode, fleet: &Fleet) {
        let mut tabs = self.tabs(fleet);
        let at = tabs.iter().position(|tab| tab.as_ref() == self.topic());
        let step = if code == KeyCode::Tab {
            1
        } else {
            tabs.len() - 1
        };
        let next = tabs.swap_remove((at.unwrap_or(0) + step) % tabs.len());
        self.page = next.map(Report::new).map_or(Page::Fleet, Page::Report);
    }

    fn find(&mut self, key: KeyEvent) {
        // Reset the scroll position or the selected backend, because the edited search text may
        // hide the row that the user was on.
        let words = match &mut self.page {
            Page::Report(report) => {
                report.top = 0;
                &mut report.search
            }
            _ => {
                self.chosen.clear();
                &mut self.filter
            }
        };
        match key.code {
            KeyCode::Enter => self.is_typing = false,
            KeyCode::Esc => {
                words.clear();
                self.is_typing = false;
            }
            _ => edit(words, key),
        }
    }

    fn choose(&mut self, key: KeyEvent, fleet: &Fleet) -> Option<Wish> {
        let rows = fleet.rows(&self.filter);
        let names: Vec<_> = rows.iter().map(|(one, _)| one.name.as_str()).collect();
        let at = self.position(names.iter().copied());
        let name = names.get(at).copied().unwrap_or_default();
        let page = usize::from(self.size.height / 2).max(1);
        match key.code {
            KeyCode::Esc if !self.filter.is_empty() => self.filter.clear(),
            KeyCode::Char('q') | KeyCode::Esc => return Some(Wish::Leave),
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Enter | KeyCode::Char('e') if !name.is_empty() => {
                self.chosen = name.to_owned();
                self.page = Page::Report(Report::new(Topic::Backend(name.to_owned())));
            }
            code if !name.is_empty() => match step(code, page, names.len()) {
                Some(step) => {
                    let last = names.len() - 1;
                    let to = at.saturating_add_signed(step).min(last);
                    self.chosen = names[to].to_owned();
                }
                None => self.ask(code, name, fleet),
            },
            _ => {}
        }
        None
    }

    fn read(&mut self, key: KeyEvent, fleet: &Fleet) {
        let Page::Report(report) = &mut self.page else {
            return;
        };
        let eye = Eye {
            now: fleet.heard.unwrap_or(SystemTime::UNIX_EPOCH),
            colour: false,
            width: None,
        };
        let lines = report.lines(fleet, self.size.width.into(), eye).len();
        let shown = usize::from(self.size.height.saturating_sub(FRAME)).max(1);
        if let Some(step) = step(key.code, shown, lines) {
            // While the control plane is unreachable, a warning covers part of the page. Allow
            // scrolling further, so that the last lines can still be read.
            let shown = if fleet.silent.is_some() { 1 } else { shown };
            let last = lines.saturating_sub(shown);
            report.top = report.top.saturating_add_signed(step).min(last);
            return;
        }
        match (key.code, report.topic.clone()) {
            (KeyCode::Esc, _) if !report.search.is_empty() => report.search.clear(),
            (KeyCode::Esc | KeyCode::Char('q' | 'e') | KeyCode::Enter, _) => {
                self.page = Page::Fleet;
            }
            (KeyCode::Char('/'), topic) => self.is_typing = topic.has_search(),
            (code, Topic::Backend(name)) => self.ask(code, &name, fleet),
            _ => {}
        }
    }

    /// Opens the override, drain or undo form for the backend `name`, depending on the key.
    fn ask(&mut self, code: KeyCode, name: &str, fleet: &Fleet) {
        self.form = match code {
            KeyCode::Char('o') => Some(Form::new(Kind::Override, name)),
            KeyCode::Char('d') => Some(Form::new(Kind::Drain, name)),
            KeyCode::Char('u') => {
                let form = fleet.backends.get(name).and_then(Form::undo);
                if form.is_none() {
                    self.said = format!("{name} has no override or drain to undo");
                }
                form
            }
            _ => None,
        };
        if self.form.is_some() {
            // Select this backend by name, so that it stays selected if the override or drain moves
            // it to another row.
            self.chosen = name.to_owned();
        }
    }
}

/// Returns the number of lines that a navigation key moves by, or `None` for other keys.
fn step(code: KeyCode, page: usize, lines: usize) -> Option<isize> {
    let signed = |lines: usize| isize::try_from(lines).unwrap_or(isize::MAX);
    Some(match code {
        KeyCode::Down | KeyCode::Char('j') => 1,
        KeyCode::Up | KeyCode::Char('k') => -1,
        KeyCode::PageDown | KeyCode::Char(' ') => signed(page),
        KeyCode::PageUp | KeyCode::Char('b') => -signed(page),
        KeyCode::End | KeyCode::Char('G') => signed(lines),
        KeyCode::Home | KeyCode::Char('g') => -signed(lines),
        _ => return None,
    })
}
