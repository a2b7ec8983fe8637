//! Manages the terminal for `rampctl top`, and restores its original state on exit, including after
//! a panic or a signal.

use std::{
    env,
    io::{self, IsTerminal},
    thread,
};

use ratatui::{
    DefaultTerminal, Frame,
    crossterm::event::{self, Event},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::Instant,
};

use crate::failure::Failure;

pub(super) struct Terminal {
    inner: DefaultTerminal,
    events: mpsc::UnboundedReceiver<io::Result<Event>>,
    /// The time of the last redraw.
    pub(super) drawn: Instant,
}

/// Returns an error unless standard output is a terminal that supports a full-screen view.
pub(crate) fn check() -> Result<(), Failure> {
    let is_dumb = env::var_os("TERM").is_some_and(|term| term == "dumb");
    let why = match (io::stdout().is_terminal(), is_dumb) {
        (true, false) => return Ok(()),
        (true, true) => "this terminal does not support cursor movement (TERM=dumb)",
        (false, _) => "standard output is not a terminal",
    };
    let instead = "use `rampctl backends` for the current state, or `rampctl watch` for changes";
    Err(io::Error::other(format!("{why}; {instead}")).into())
}

impl Terminal {
    /// Switches the terminal to full-screen mode. Also installs a panic hook that restores the
    /// terminal before the panic message is printed.
    pub(super) fn open() -> io::Result<Self> {
        let inner = ratatui::try_init()?;
        let (sender, events) = mpsc::unbounded_channel();
        // Reading terminal input blocks, so use a separate thread, which runs until the process
        // exits.
        thread::spawn(move || while sender.send(event::read()).is_ok() {});
        Ok(Self {
            inner,
            events,
            drawn: Instant::now(),
        })
    }

    /// Waits for the next terminal event, such as a key press or a resize.
    pub(super) async fn event(&mut self) -> io::Result<Event> {
        let event = self.events.recv().await;
        event.unwrap_or_else(|| Err(io::Error::other("cannot read keyboard input")))
    }

    pub(super) fn draw(&mut self, picture: impl FnOnce(&mut Frame<'_>)) -> io::Result<()> {
        self.inner.draw(picture)?;
        self.drawn = Instant::now();
        Ok(())
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Skip restoring the terminal during a panic, because the panic hook has already restored
        // it and printed the panic message.
        if !thread::panicking() {
            ratatui::restore();
        }
    }
}

/// Waits for SIGTERM or SIGHUP, so that `rampctl top` can restore the terminal before it exits.
/// SIGHUP is sent when an SSH session closes, for example.
pub(super) async fn ended() {
    let signals = [SignalKind::terminate(), SignalKind::hangup()].map(signal);
    let [Ok(mut terminate), Ok(mut hang_up)] = signals else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
    }
}
