//! Implements the forms for overrides and drains in `rampctl top`. A form collects the parameters,
//! describes the effect, and asks for confirmation.

use std::time::{Duration, SystemTime};

use rampmeter_api::v1::Backend;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::fleet::{region_of, service_of};
use crate::{
    cli::{self, Drain, Mode, Override, Undrain, Why},
    words,
};

/// The default duration of an override or drain.
const USUAL: &str = "15m";

/// The maximum number of characters in a text input, such as the reason for a change.
const LONGEST: usize = 400;

/// An override, drain or undrain that the user has confirmed in a form. It holds the arguments of
/// the equivalent rampctl command.
#[derive(Debug)]
pub(super) enum Change {
    Override(Override),
    Drain(Drain),
    Undrain(Undrain),
}

impl Change {
    /// Sets the name that is recorded as the author of the change.
    pub(super) fn by(mut self, actor: Option<String>) -> Self {
        let why = match &mut self {
            Self::Override(Override { why, .. })
            | Self::Drain(Drain { why, .. })
            | Self::Undrain(Undrain { why, .. }) => why,
        };
        why.actor = actor;
        self
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Override,
    ClearOverride,
    Drain,
    ClearDrain,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Asking,
    Confirming,
    /// The change has been sent, and the form is waiting for the control plane's response.
    Sent,
}

/// A labelled input in a form.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) input: Input,
}

#[derive(Debug)]
pub(super) enum Input {
    Text(String),
    /// A list of options, and the index of the selected one.
    Choice(Vec<String>, usize),
}

#[derive(Debug)]
pub(super) struct Form {
    pub(super) kind: Kind,
    pub(super) backend: String,
    pub(super) fields: Vec<Field>,
    /// The index of the field that has the focus.
    pub(super) at: usize,
    pub(super) step: Step,
    pub(super) error: String,
}

/// The result of a key press in a form.
#[derive(Debug)]
pub(super) enum Done {
    Nothing,
    Closed,
    Confirmed(Change),
}

const WHAT: &str = "What";
const WHY: &str = "Reason";
const FOR: &str = "Duration";
const LAST: &str = "Last region";

/// The override modes that the form offers, with the most drastic first.
const MODES: [(Mode, &str); 4] = [
    (Mode::Open, "FORCED_OPEN"),
    (Mode::Closed, "FORCED_CLOSED"),
    (Mode::Shadow, "SHADOW"),
    (Mode::Disabled, "DISABLED"),
];

impl Form {
    pub(super) fn new(kind: Kind, backend: &str) -> Self {
        let text = |name, text: &str| Field {
            name,
            input: Input::Text(text.to_owned()),
        };
        let choice = |name, all: Vec<String>| Field {
            name,
            input: Input::Choice(all, 0),
        };
        let mut fields = Vec::new();
        match kind {
            Kind::Override => {
                let modes = MODES.iter().map(|(_, word)| (*word).to_owned());
                fields.push(choice(WHAT, modes.collect()));
            }
            Kind::Drain | Kind::ClearDrain => {
                let service = format!("only {}", service_of(backend));
                let all = "all services in the region".to_owned();
                fields.push(choice(WHAT, vec![service, all]));
            }
            Kind::ClearOverride => {}
        }
        fields.push(text(WHY, ""));
        if matches!(kind, Kind::Override | Kind::Drain) {
            fields.push(text(FOR, USUAL));
        }
        Self {
            kind,
            backend: backend.to_owned(),
            fields,
            at: 0,
            step: Step::Asking,
            error: String::new(),
        }
    }

    /// Creates a form that clears the backend's override or drain. Returns `None` if the backend
    /// has neither.
    pub(super) fn undo(backend: &Backend) -> Option<Self> {
        let kind = match (&backend.r#override, &backend.drain) {
            (Some(_), _) => Kind::ClearOverride,
            (None, Some(_)) => Kind::ClearDrain,
            (None, None) => return None,
        };
        Some(Self::new(kind, &backend.name))
    }

    fn text(&self, name: &str) -> &str {
        let field = self.fields.iter().find(|field| field.name == name);
        match field.map(|field| &field.input) {
            Some(Input::Text(text)) => text.trim(),
            _ => "",
        }
    }

    fn choice(&self, name: &str) -> usize {
        let field = self.fields.iter().find(|field| field.name == name);
        match field.map(|field| &field.input) {
            Some(Input::Choice(_, at)) => *at,
            _ => 0,
        }
    }

    /// Returns the service to drain or undrain, or `None` for all services in the region.
    fn drained(&self) -> Option<&str> {
        (self.choice(WHAT) == 0).then(|| service_of(&self.backend))
    }

    pub(super) fn title(&self) -> String {
        let backend = &self.backend;
        let region = region_of(backend);
        match self.kind {
            Kind::Override => format!("Override {backend}"),
            Kind::ClearOverride => format!("Clear the override of {backend}"),
            Kind::Drain => format!("Drain {region}"),
            Kind::ClearDrain => format!("End the drain of {region}"),
        }
    }

    /// Describes the action for the confirmation prompt, completing the phrase "Press y to".
    pub(super) fn does(&self) -> String {
        let backend = &self.backend;
        let region = region_of(backend);
        let whom = self.drained().unwrap_or("all services");
        match self.kind {
            Kind::Override => match MODES[self.choice(WHAT)].0 {
                Mode::Open => format!("force {backend} open"),
                Mode::Closed => format!("force {backend} closed"),
                Mode::Shadow => format!("put {backend} in SHADOW mode"),
                Mode::Disabled => format!("disable the breaker of {backend}"),
            },
            Kind::ClearOverride => "clear the override".to_owned(),
            Kind::Drain => format!("drain {region} for {whom}"),
            Kind::ClearDrain => format!("let {whom} use {region} again"),
        }
    }

    /// Describes the effect of the change, and when it expires.
    pub(super) fn effect(&self, now: SystemTime) -> String {
        let backend = &self.backend;
        let region = region_of(backend);
        let effect = match self.kind {
            Kind::Override => match MODES[self.choice(WHAT)].0 {
                Mode::Open => format!(
                    "Gateways will send no requests to {backend}. Other regions take over up to \
                     their capacity."
                ),
                Mode::Closed => {
                    format!("Gateways will keep sending requests to {backend}, even if they fail.")
                }
                Mode::Shadow => format!(
                    "The breaker of {backend} will record its decisions, but let every request \
                     through."
                ),
                Mode::Disabled => format!(
                    "The breaker of {backend} will make no decisions, and let every request \
                     through."
                ),
            },
            Kind::ClearOverride => "The breaker will return to its configured mode.".to_owned(),
            Kind::Drain => {
                let who = match self.drained() {
                    Some(service) => format!("Traffic for {service} will leave"),
                    None => "Traffic for all services will leave".to_owned(),
                };
                format!(
                    "{who} {region}, including writes that no role check steers. Other regions take over up to their capacity."
                )
            }
            Kind::ClearDrain => match self.drained() {
                Some(service) => format!("{region} will receive traffic for {service} again."),
                None => format!("{region} will receive traffic for all services again."),
            },
        };
        match self.lasts().ok().and_then(|lasts| now.checked_add(lasts)) {
            Some(end) if !self.text(FOR).is_empty() => {
                let end = words::utc(Some(end.into()), "%F %R");
                format!("{effect} Expires at {end} UTC.")
            }
            _ => effect,
        }
    }

    fn lasts(&self) -> Result<Duration, String> {
        cli::duration(self.text(FOR))
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> Done {
        match (self.step, key.code) {
            (Step::Asking, _) => return self.fill(key),
            (Step::Confirming, KeyCode::Char('y' | 'Y')) => match self.change() {
                Ok(change) => {
                    self.step = Step::Sent;
                    return Done::Confirmed(change);
                }
                Err(why) => self.refuse(why),
            },
            (Step::Confirming, _) => self.step = Step::Asking,
            // Ignore keys while waiting for the control plane's response.
            (Step::Sent, _) => {}
        }
        Done::Nothing
    }

    fn fill(&mut self, key: KeyEvent) -> Done {
        if matches!(
            key.code,
            KeyCode::Left | KeyCode::Right | KeyCode::Char(' ')
        ) && matches!(self.fields[self.at].input, Input::Choice(..))
            && self.fields[self.at].name != LAST
        {
            // The user is changing the override mode or drain scope. Remove the break-glass field,
            // because permission to take a service's last region out of use applied only to the
            // previous choice.
            self.fields.retain(|field| field.name != LAST);
        }
        let last = self.fields.len() - 1;
        let is_guard = self.fields[self.at].name == LAST;
        match (key.code, &mut self.fields[self.at].input) {
            (KeyCode::Esc, _) => return Done::Closed,
            (KeyCode::Up | KeyCode::BackTab, _) => self.at = self.at.saturating_sub(1),
            (KeyCode::Down | KeyCode::Tab, _) => self.at = last.min(self.at + 1),
            (KeyCode::Enter, _) if self.at < last => self.at += 1,
            (KeyCode::Enter, Input::Choice(_, 0)) if is_guard => return Done::Closed,
            (KeyCode::Enter, _) => match self.change() {
                Ok(_) => {
                    self.error.clear();
                    self.step = Step::Confirming;
                }
                Err(why) => self.refuse(why),
            },
            (KeyCode::Right | KeyCode::Char(' '), Input::Choice(all, at)) => {
                *at = (*at + 1) % all.len();
            }
            (KeyCode::Left, Input::Choice(all, at)) => *at = (*at + all.len() - 1) % all.len(),
            (_, Input::Text(text)) => edit(text, key),
            _ => {}
        }
        Done::Nothing
    }

    /// Shows the error `why` and returns the form to editing.
    pub(super) fn refuse(&mut self, why: String) {
        self.step = Step::Asking;
        self.error = why;
    }

    /// Shows the error `why`, and adds a field in which the user can force the change.
    pub(super) fn offer_break_glass(&mut self, why: String) {
        if self.choice(LAST) == 0 {
            self.fields.retain(|field| field.name != LAST);
            let answers = ["keep it in service", "break glass: proceed anyway"];
            let input = Input::Choice(answers.map(str::to_owned).into(), 0);
            self.fields.push(Field { name: LAST, input });
        }
        self.at = self.fields.len() - 1;
        self.refuse(why);
    }

    /// Builds the requested override, drain or undrain from the form's fields, or returns a message
    /// about a missing or invalid field.
    fn change(&self) -> Result<Change, String> {
        let why = Why {
            reason: self.text(WHY).to_owned(),
            actor: None,
        };
        if why.reason.is_empty() {
            return Err("enter a reason, which is recorded in the event log".to_owned());
        }
        let break_glass = self.choice(LAST) > 0;
        let region = region_of(&self.backend).to_owned();
        let service = self.drained().map(str::to_owned);
        Ok(match self.kind {
            Kind::Override | Kind::ClearOverride => {
                let clear = self.kind == Kind::ClearOverride;
                Change::Override(Override {
                    name: self.backend.clone(),
                    mode: (!clear).then(|| MODES[self.choice(WHAT)].0),
                    expires_in: if clear { None } else { Some(self.lasts()?) },
                    why,
                    break_glass,
                    clear,
                })
            }
            Kind::Drain => Change::Drain(Drain {
                region,
                service,
                expires_in: Some(self.lasts()?),
                why,
                break_glass,
                dry_run: false,
                only_movable: false,
            }),
            Kind::ClearDrain => Change::Undrain(Undrain {
                region,
                service,
                why,
            }),
        })
    }
}

/// Applies a key press to a text input: a character is appended, Backspace deletes one, and Ctrl-U
/// clears the text.
pub(super) fn edit(text: &mut String, key: KeyEvent) {
    let is_typed = !key
        .modifiers
        .intersects(KeyModifiers::CONTROL | KeyModifiers::ALT);
    match key.code {
        KeyCode::Char(char) if is_typed && text.chars().count() < LONGEST => text.push(char),
        KeyCode::Char('u') if !is_typed => text.clear(),
        KeyCode::Backspace => {
            text.pop();
        }
        _ => {}
    }
}
