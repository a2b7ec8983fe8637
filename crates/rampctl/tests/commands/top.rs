//! Tests `rampctl top` and `rampctl login` as real processes in a pseudo-terminal.

use std::{
    fs::File,
    io::{Read, Write},
    os::fd::OwnedFd,
    process::{Command, Output, Stdio},
    time::Duration,
};

use rustix::{
    process::{Pid, Signal, kill_process},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{Winsize, tcsetwinsize},
};
use tokio::{sync::mpsc, time::timeout};

use crate::fake::Fake;

/// The escape sequence that leaves the alternate screen, which shows that the terminal was
/// restored.
const GIVEN_BACK: &str = "\x1b[?1049l";

fn command(control_plane: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rampctl"));
    command.args(["--control-plane", control_plane, "top"]);
    command.env_clear().env("TERM", "xterm").env("HOME", "/");
    command
}

/// Opens an 80x24 pseudo-terminal, and returns the test's end and the program's end.
fn terminal() -> (File, OwnedFd) {
    let own = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
    grantpt(&own).expect("it is ours");
    unlockpt(&own).expect("it is ours");
    let size = Winsize {
        ws_row: 24,
        ws_col: 80,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    tcsetwinsize(&own, size).expect("it has a size");
    let name = ptsname(&own, Vec::new()).expect("it has a name");
    let name = name.to_str().expect("a plain name");
    let other = File::options().read(true).write(true).open(name);
    (own.into(), other.expect("it can be opened").into())
}

/// Collects the output that a program writes to the pseudo-terminal.
struct Shown {
    all: String,
    more: mpsc::UnboundedReceiver<Vec<u8>>,
}

impl Shown {
    fn on(mut terminal: File) -> Self {
        let (sender, more) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            // A read error means that the program's end of the terminal has been closed.
            while let Ok(length @ 1..) = terminal.read(&mut bytes) {
                let _ = sender.send(bytes[..length].to_vec());
            }
        });
        let all = String::new();
        Self { all, more }
    }

    async fn until(&mut self, text: &str) {
        while !self.all.contains(text) {
            let more = timeout(Duration::from_secs(20), self.more.recv()).await;
            let Ok(Some(more)) = more else {
                panic!("{text:?} is not in {:?}", self.all);
            };
            self.all += &String::from_utf8_lossy(&more);
        }
    }
}

#[tokio::test]
async fn the_terminal_is_given_back_however_it_ends() {
    let (_, address) = Fake::start().await;
    for key in [Some(b"q"), None] {
        let (mut own, other) = terminal();
        let end = || Stdio::from(other.try_clone().expect("a copy"));
        let mut command = command(&format!("http://{address}"));
        let command = command.stdin(end()).stdout(end()).stderr(end());
        let mut child = command.spawn().expect("it starts");
        let mut shown = Shown::on(own.try_clone().expect("a copy"));
        shown.until("pay/first").await;
        assert!(!shown.all.contains(GIVEN_BACK));
        match key {
            Some(key) => own.write_all(key).expect("it is typed"),
            None => {
                let pid = Pid::from_child(&child);
                kill_process(pid, Signal::TERM).expect("it runs");
            }
        }
        shown.until(GIVEN_BACK).await;
        let ended = tokio::task::spawn_blocking(move || child.wait()).await;
        let ended = ended.expect("no panic").expect("it ended");
        assert!(ended.success(), "{ended}: {}", shown.all);
    }
}

#[tokio::test]
async fn without_a_terminal_it_names_what_to_use_instead() {
    let (_, address) = Fake::start().await;
    let mut command = command(&format!("http://{address}"));
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let output = output.expect("no panic");
    let Output { status, stderr, .. } = output.expect("it starts");
    assert_eq!(status.code(), Some(1));
    insta::assert_snapshot!(String::from_utf8_lossy(&stderr), @r"
    rampctl: cannot write output: standard output is not a terminal; use `rampctl backends` for the current state, or `rampctl watch` for changes
    ");
}

#[tokio::test]
async fn a_pasted_token_is_read_beyond_the_length_of_a_terminals_line() {
    let (mut own, other) = terminal();
    let end = || Stdio::from(other.try_clone().expect("a copy"));
    let mut command = Command::new("setsid");
    command.args(["--ctty", env!("CARGO_BIN_EXE_rampctl"), "login"]);
    command
        .args(["--control-plane", "https://127.0.0.1:1"])
        .env_remove("RAMPMETER_TOKEN");
    let mut child = command
        .stdin(end())
        .stderr(end())
        .spawn()
        .expect("it starts");
    let mut shown = Shown::on(own.try_clone().expect("a copy"));
    shown.until("Token: ").await;
    // The token's body, "a viewer b 1 2" in Base64, comes after 6,000 characters, so parsing fails
    // if the input is truncated.
    writeln!(own, "rmt1.{}.YSB2aWV3ZXIgYiAxIDI.x", "a".repeat(6000)).expect("it is pasted");
    shown.until("cannot reach a control plane").await;
    child.wait().expect("it ended");
}
