//! Stores the control plane address and token from `rampctl login`, in a file that only the user
//! can read.

use std::{
    env,
    fs::{self, File},
    io::{self, BufRead, IsTerminal},
    path::PathBuf,
};

use rustix::termios::{self, LocalModes, OptionalActions};
use serde_json::{Value, json};

use crate::failure::Failure;

const FILE: &str = "login.json";

/// The settings saved by `rampctl login`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Login {
    pub(crate) control_plane: String,
    pub(crate) token: String,
    /// The file with the fleet's CA certificates, which is needed if the token does not identify
    /// the CA.
    pub(crate) ca: Option<PathBuf>,
}

fn path() -> Option<PathBuf> {
    let set = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
    let config = set("XDG_CONFIG_HOME").map(PathBuf::from);
    let config = config.or_else(|| Some(PathBuf::from(set("HOME")?).join(".config")));
    Some(config?.join("rampmeter").join(FILE))
}

fn failed(path: &std::path::Path, error: &io::Error) -> Failure {
    Failure::File {
        path: path.display().to_string(),
        reason: error.to_string(),
    }
}

impl Login {
    /// Reads the saved login. Returns `None` if the file is missing or invalid.
    pub(crate) fn read() -> Option<Self> {
        let text = bounded_files::read_to_string(&path()?, bounded_files::MAX_PEM_BYTES).ok()?;
        let kept: Value = serde_json::from_str(&text).ok()?;
        let field = |name: &str| kept.get(name)?.as_str().map(str::to_owned);
        Some(Self {
            control_plane: field("control_plane")?,
            token: field("token")?,
            ca: field("ca").map(PathBuf::from),
        })
    }

    /// Returns whether the login was saved for every one of the comma-separated `urls`.
    pub(crate) fn covers(&self, urls: &str) -> bool {
        let is_saved = |url| self.control_plane.split(',').any(|saved| saved == url);
        urls.split(',').all(is_saved)
    }

    /// Saves the login in a file that only its owner can read, and returns the file's path.
    pub(crate) fn keep(&self) -> Result<PathBuf, Failure> {
        let path = path().ok_or_else(|| Failure::File {
            path: "~/.config/rampmeter/login.json".to_owned(),
            reason: "neither HOME nor XDG_CONFIG_HOME is set".to_owned(),
        })?;
        let text = json!({
            "control_plane": self.control_plane,
            "token": self.token,
            "ca": self.ca,
        });
        let write = || {
            let folder = path.parent().unwrap_or(&path);
            fs::create_dir_all(folder)?;
            bounded_files::replace(folder, FILE, format!("{text}\n").as_bytes(), |_| {})
        };
        write().map_err(|error: io::Error| failed(&path, &error))?;
        Ok(path)
    }

    /// Deletes the saved login. Returns `false` if there was none.
    pub(crate) fn forget() -> Result<bool, Failure> {
        let Some(path) = path() else {
            return Ok(false);
        };
        match fs::remove_file(&path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(failed(&path, &error)),
        }
    }
}

/// Reads a token from standard input. On a terminal, prompts for the token and hides the input.
pub(crate) fn ask() -> Result<String, Failure> {
    let input = io::stdin();
    let hidden = input.is_terminal().then(|| Hidden::new(&input)).flatten();
    let line = read_line(input.lock())?;
    drop(hidden);
    match line.trim() {
        "" => Err(Failure::Refused(
            "no token was entered: create one with `rampctl token create`".to_owned(),
        )),
        token => Ok(token.to_owned()),
    }
}

/// Reads input up to Enter or Ctrl-D, handling Backspace and Ctrl-U.
fn read_line(input: impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    for byte in input.bytes() {
        match byte? {
            b'\n' | 0x04 => break,
            0x08 | 0x7f => drop(line.pop()),
            0x15 => line.clear(),
            byte => line.push(byte),
        }
    }
    Ok(String::from_utf8_lossy(&line).into_owned())
}

/// A guard that turns off the terminal's echo, so that a typed token stays hidden. Dropping the
/// guard restores the terminal.
struct Hidden {
    terminal: File,
    before: termios::Termios,
}

impl Hidden {
    fn new(input: &io::Stdin) -> Option<Self> {
        let terminal = File::open("/dev/tty").ok()?;
        let before = termios::tcgetattr(input).ok()?;
        let mut hidden = before.clone();
        // Turn off the terminal's canonical (line-buffered) mode along with echo, because that mode
        // truncates lines at 4,095 characters and a token can be longer.
        hidden.local_modes -= LocalModes::ECHO | LocalModes::ICANON;
        hidden.special_codes[termios::SpecialCodeIndex::VMIN] = 1;
        termios::tcsetattr(input, OptionalActions::Flush, &hidden).ok()?;
        eprint!("Token: ");
        Some(Self { terminal, before })
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        // Ignore errors: if the terminal is gone, there is nothing to restore.
        let _ = termios::tcsetattr(&self.terminal, OptionalActions::Flush, &self.before);
        eprintln!();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_covers_any_of_its_addresses_and_no_other() {
        let login = Login {
            control_plane: "https://a:1,https://b:1,https://spare:1".to_owned(),
            token: String::new(),
            ca: None,
        };
        for urls in ["https://spare:1", "https://b:1,https://a:1"] {
            assert!(login.covers(urls), "{urls}");
        }
        for urls in ["https://a:1,https://c:1", "http://a:1", "https://a:11", ""] {
            assert!(!login.covers(urls), "{urls}");
        }
    }
}
