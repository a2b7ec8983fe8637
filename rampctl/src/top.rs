//! `rampctl top`: the fleet live in a terminal.
//!
//! [`feed`] hears the control plane, [`terminal`] the keyboard. Everything else is pure: news and
//! keys change [`fleet`] and [`screen`], and [`draw`] makes a picture of both.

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

/// Least time between two pictures.
const PAUSE: Duration = Duration::from_millis(40);

/// Ages count on while nothing happens.
const LOOK: Duration = Duration::from_secs(1);

/// The answer to a change, on its way.
type Answer = Pin<Box<dyn Future<Output = Result<String, String>>>>;

/// Shows the fleet until the operator leaves.
pub(crate) async fn show(
    client: Client,
    io: &mut Io<'_>,
    actor: Option<String>,
) -> Result<(), Failure> {
    // What is wrong from the start is said as by every other command.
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
            never = &mut feed => match never {},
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
                    if open.borrow().as_ref() != screen.topic() {
                        // What was printed of it earlier is out of date.
                        fleet.printed = None;
                        open.send_replace(screen.topic().cloned());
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
                next = terminal.drawn + LOOK;
            }
        }
    }
}

/// Waits for the answer to a change; for ever, if none was made.
async fn until_answered(answer: &mut Option<Answer>) -> Result<String, String> {
    match answer {
        Some(answer) => answer.await,
        None => std::future::pending().await,
    }
}

/// Makes a change as the command of its name does, and returns what that says.
async fn make(client: Client, change: Change) -> Result<String, String> {
    let command = async |io: &mut Io<'_>| match change {
        Change::Override(over) if over.clear => {
            steer::clear(&client, Output::Table, io, over).await
        }
        Change::Override(over) => steer::force(&client, Output::Table, io, over).await,
        Change::Drain(drain) => steer::drain(&client, Output::Table, io, drain, false).await,
        Change::Undrain(undrain) => steer::undrain(&client, Output::Table, io, undrain).await,
    };
    let said = printed(false, command).await;
    said.map_err(|failure| match failure {
        Failure::Unreachable { .. } => format!("no control plane answers: {}", reason(failure)),
        other => reason(other),
    })
}

/// Why something failed, on one line, without the advice for those who start a command.
fn reason(failure: Failure) -> String {
    let why = match failure {
        Failure::Unreachable { reason, .. } => reason,
        other => other.to_string(),
    };
    why.replace('\n', " ")
}

/// What a command prints.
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
