//! Implements `rampctl top`, a live view of the fleet in the terminal.
//!
//! Only two modules do I/O: [`feed`] reads from the control plane, and [`terminal`] reads the
//! keyboard. Their updates and key presses change the state in [`fleet`] and [`screen`], which
//! [`draw`] renders. All other modules can therefore be tested without a terminal or a control
//! plane.

mod condition;
mod draw;
mod feed;
mod fleet;
mod form;
mod report;
mod screen;
mod terminal;
#[cfg(test)]
mod tests;
mod text;

use std::{
    io,
    pin::{Pin, pin},
    time::{Duration, SystemTime},
};

use ratatui::crossterm::event::Event;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};

pub(crate) use self::terminal::check;
use self::{
    feed::Feed,
    fleet::Fleet,
    form::Change,
    screen::{Screen, Wish},
    terminal::Terminal,
};
use crate::{
    cli::Output,
    client::Client,
    commands::{Io, read, steer},
    failure::Failure,
    view::Eye,
};

/// The minimum time between two redraws of the screen.
const PAUSE: Duration = Duration::from_millis(40);

/// The interval between redraws when nothing happens, which keeps the displayed ages up to date.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A future for the control plane's response to a change that the user made, such as an override or
/// a drain. It yields the output or error message to show.
type Answer = Pin<Box<dyn Future<Output = Result<String, Failure>>>>;

/// Runs the live view until the user quits.
pub(crate) async fn show(
    client: Client,
    io: &mut Io<'_>,
    actor: Option<String>,
) -> Result<(), Failure> {
    // Query the fleet before taking over the terminal, so that connection errors are reported as in
    // every other command.
    let all = read::fleet(&client).await?;
    let colour = io.colour;
    let (news, mut heard) = mpsc::unbounded_channel();
    let (open, topic) = watch::channel(None);
    let connected = watch::Sender::new(client);
    let client = connected.subscribe();
    let mut feed = pin!(
        Feed {
            news,
            client: connected,
            topic,
            colour,
        }
        .follow()
    );
    let mut terminal = Terminal::open()?;
    let mut ended = pin!(terminal::ended());
    let mut screen = Screen::default();
    let mut fleet = Fleet::default();
    fleet.all = all;
    let mut answer: Option<Answer> = None;
    let mut next = Instant::now();
    loop {
        tokio::select! {
            never = &mut feed => never,
            () = &mut ended => return Ok(()),
            () = &mut io.interrupt => return Ok(()),
            Some(first) = heard.recv() => {
                let now = SystemTime::now();
                fleet.hear(first, now);
                while let Ok(more) = heard.try_recv() {
                    fleet.hear(more, now);
                }
                next = next.min(terminal.drawn + PAUSE);
            }
            event = terminal.event() => {
                if let Event::Key(key) = event? && key.is_press() {
                    match screen.press(key, &fleet) {
                        Some(Wish::Leave) => return Ok(()),
                        Some(Wish::Change(change)) => {
                            let change = change.by(actor.clone());
                            answer = Some(Box::pin(make(client.borrow().clone(), change)));
                        }
                        None => {}
                    }
                    if open.borrow().as_ref().map(|(topic, _)| topic) != screen.topic() {
                        // The user opened a different page, so discard the cached page text, which
                        // may be stale.
                        fleet.printed = None;
                    }
                    if *open.borrow() != screen.query() {
                        open.send_replace(screen.query());
                    }
                }
                next = next.min(terminal.drawn + PAUSE);
            }
            result = until_answered(&mut answer) => {
                answer = None;
                screen.answer(result);
                next = Instant::now();
            }
            () = sleep_until(next) => {
                let eye = Eye { now: SystemTime::now(), colour, width: None };
                terminal.draw(|frame| {
                    screen.size = frame.area().as_size();
                    draw::picture(frame, &fleet, &screen, eye);
                })?;
                next = terminal.drawn + CHECK_EVERY;
            }
        }
    }
}

/// Waits for the control plane's response to the user's pending change, such as an override or a
/// drain. Never completes if no change is pending.
async fn until_answered(answer: &mut Option<Answer>) -> Result<String, Failure> {
    match answer {
        Some(answer) => answer.await,
        None => std::future::pending().await,
    }
}

/// Applies the user's override, drain or undrain by running the corresponding rampctl command, and
/// returns that command's output or error message.
async fn make(client: Client, change: Change) -> Result<String, Failure> {
    let command = async |io: &mut Io<'_>| match change {
        Change::Override(over) if over.clear => {
            steer::clear(&client, Output::Table, io, over).await
        }
        Change::Override(over) => steer::force(&client, Output::Table, io, over).await,
        Change::Drain(drain) => steer::drain(&client, Output::Table, io, drain).await,
        Change::Undrain(undrain) => steer::undrain(&client, Output::Table, io, undrain).await,
    };
    printed(false, command).await
}

/// Formats a failure as one line for display in `rampctl top`, without the usual advice about
/// command-line flags.
fn reason(failure: Failure) -> String {
    let why = match failure {
        Failure::Unreachable { reason, .. } => reason,
        other => other.to_string(),
    };
    why.replace('\n', " ")
}

/// Runs a rampctl command and returns its output as a string instead of printing it, so that
/// `rampctl top` can display the output.
async fn printed(
    colour: bool,
    command: impl AsyncFnOnce(&mut Io<'_>) -> Result<(), Failure>,
) -> Result<String, Failure> {
    let mut out = Vec::new();
    let mut io = Io {
        out: &mut out,
        notes: &mut io::sink(),
        colour,
        interrupt: Box::pin(std::future::pending()),
    };
    command(&mut io).await?;
    Ok(String::from_utf8_lossy(&out).into_owned())
}
