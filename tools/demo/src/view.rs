//! Prints the demo's output: a growing timeline, and below it a live status block that shows the
//! current state of the fleet.
//!
//! If the output is not a terminal, the status is printed as one line every two seconds instead, so
//! that a log stays readable.

use std::{
    io::{self, IsTerminal, Write},
    time::{Duration, Instant},
};

/// The interval between status lines when the output is not a terminal.
const PLAIN_STATUS: Duration = Duration::from_secs(2);

/// The demo's terminal output.
#[derive(Debug)]
pub struct View {
    start: Instant,
    screen: Screen,
    /// Every line of the timeline with its time, kept for `-o json`.
    timeline: Vec<(Duration, String)>,
}

#[derive(Debug)]
enum Screen {
    /// The output is a terminal, on which the status block is redrawn in place.
    Live {
        drawn: usize,
    },
    Plain {
        last_status: Option<Instant>,
    },
    /// Nothing is printed until the final result, as `-o json` requires.
    Silent,
}

impl View {
    /// Creates a view that shows a live status block if stdout is a terminal, and plain lines
    /// otherwise.
    pub fn on_stdout() -> Self {
        let live = io::stdout().is_terminal()
            && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
        Self::new(if live {
            Screen::Live { drawn: 0 }
        } else {
            Screen::Plain { last_status: None }
        })
    }

    /// Creates a view that records the timeline without printing anything.
    pub fn silent() -> Self {
        Self::new(Screen::Silent)
    }

    fn new(screen: Screen) -> Self {
        Self {
            start: Instant::now(),
            screen,
            timeline: Vec::new(),
        }
    }

    /// Adds a line to the timeline, with the current time.
    pub fn tell(&mut self, line: impl Into<String>) {
        self.tell_at(Instant::now(), line);
    }

    /// Adds a line to the timeline with the time `at`, which may be in the past.
    pub fn tell_at(&mut self, at: Instant, line: impl Into<String>) {
        let at = at.saturating_duration_since(self.start);
        let line = line.into();
        self.print(&format!("{:>8.3} s  {line}", at.as_secs_f64()));
        self.timeline.push((at, line));
    }

    /// Prints a line that is not part of the timeline.
    pub fn print(&mut self, line: &str) {
        if matches!(self.screen, Screen::Silent) {
            return;
        }
        let erase = self.erase();
        // Ignore errors, so that the demo keeps running if stdout is closed.
        let _ = writeln!(io::stdout(), "{erase}{line}");
    }

    /// Shows the current state of the fleet: `lines` on a terminal, or the single line from `short`
    /// otherwise.
    pub fn status(&mut self, lines: &[String], short: impl FnOnce() -> String) {
        let erase = self.erase();
        match &mut self.screen {
            Screen::Live { drawn } => {
                *drawn = lines.len();
                // Disable line wrapping, or the block would be taller than the number of lines that
                // are erased later.
                let _ = writeln!(io::stdout(), "{erase}\x1b[?7l{}\x1b[?7h", lines.join("\n"));
                let _ = io::stdout().flush();
            }
            Screen::Plain { last_status } => {
                let due = last_status.is_none_or(|last| last.elapsed() >= PLAIN_STATUS);
                if due {
                    *last_status = Some(Instant::now());
                    let at = self.start.elapsed().as_secs_f64();
                    let _ = writeln!(io::stdout(), "{at:>8.3} s  · {}", short());
                }
            }
            Screen::Silent => {}
        }
    }

    /// Erases the status block, and leaves the timeline on the screen.
    pub fn end_status(&mut self) {
        let erase = self.erase();
        let _ = write!(io::stdout(), "{erase}");
        let _ = io::stdout().flush();
    }

    /// Returns each line of the timeline with its time since the start.
    pub fn told(&self) -> &[(Duration, String)] {
        &self.timeline
    }

    /// Returns the terminal escape codes that erase the status block.
    fn erase(&mut self) -> String {
        match &mut self.screen {
            Screen::Live { drawn } if *drawn > 0 => {
                format!("\x1b[{}A\x1b[J", std::mem::take(drawn))
            }
            Screen::Live { .. } | Screen::Plain { .. } | Screen::Silent => String::new(),
        }
    }
}

/// Returns a progress bar of ten characters for a share from 0 to 1.
pub fn bar(share: f64) -> String {
    let full = (share.clamp(0.0, 1.0) * 10.0).round() as usize;
    format!("{}{}", "█".repeat(full), "░".repeat(10 - full))
}

/// Formats a duration in milliseconds if it is under a second, and otherwise in seconds.
pub fn human(duration: Duration) -> String {
    match duration.as_secs_f64() {
        seconds if seconds >= 1.0 => format!("{seconds:.1} s"),
        seconds if seconds >= 0.01 => format!("{:.0} ms", seconds * 1000.0),
        seconds => format!("{:.2} ms", seconds * 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_times_read_well() {
        assert_eq!(
            (bar(0.0), bar(0.34), bar(1.0)),
            (
                "░░░░░░░░░░".into(),
                "███░░░░░░░".into(),
                "██████████".into()
            )
        );
        let times = [400, 62_000, 12_340_000].map(|us| human(Duration::from_micros(us)));
        assert_eq!(times, ["0.40 ms", "62 ms", "12.3 s"]);
    }

    #[test]
    fn a_silent_view_remembers_the_timeline() {
        let mut view = View::silent();
        view.tell("it begins");
        view.print("not part of it");
        let lines: Vec<_> = view.told().iter().map(|(_, line)| line.as_str()).collect();
        assert_eq!(lines, ["it begins"]);
    }
}
