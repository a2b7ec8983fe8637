//! Reads the files that a configuration names, such as certificates, keys and tokens, and replaces private files.
//!
//! A path in the fleet file is opened on every agent, so one wrong path must not stop them or exhaust their memory.
//! The file must be a regular file or a link to one, and its size is limited. Even a regular file can block, for
//! example on a network mount whose server is down, so each operation times out after two seconds.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

mod argument;
mod replace;
mod worker;

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    path::Path,
    time::{Duration, SystemTime},
};

pub use self::{
    argument::{read_argument, read_argument_to_string},
    replace::replace,
};

/// The size limit for certificates and private keys. A bundle of all public CAs has less than 1 MiB.
pub const MAX_PEM_BYTES: u64 = 4 << 20;

/// The size limit for a bearer token. Servers accept far less in a header.
pub const MAX_TOKEN_BYTES: u64 = 1 << 20;

/// The timeout for one file operation. A control plane considers an agent lost after five seconds
/// of silence.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Reads a whole file.
///
/// # Errors
/// Fails if the file cannot be opened, is not a regular file, is larger than `max_bytes`, or cannot
/// be read in time.
pub fn read(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    worker::run(path, TIMEOUT, move |path| {
        read_without_timeout(path, max_bytes)
    })
}

/// Reads a whole file as text.
///
/// # Errors
/// Fails for the same reasons as [`read`], or if the file is not UTF-8.
pub fn read_to_string(path: &Path, max_bytes: u64) -> io::Result<String> {
    text_of(read(path, max_bytes)?)
}

/// Returns the time at which a file was last changed.
///
/// # Errors
/// Fails if the file does not exist, or its file system does not respond in time.
pub fn modified(path: &Path) -> io::Result<SystemTime> {
    worker::run(path, TIMEOUT, |path| fs::metadata(path)?.modified())
}

/// Reads a whole file like [`read`], but waits for a slow disk. Use this for a program's own state,
/// which must not count as lost because of a delay.
///
/// # Errors
/// Fails if the file cannot be opened, is not a regular file, or is larger than `max_bytes`.
pub fn read_without_timeout(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    // Check before opening, because opening a named pipe waits for a writer.
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        let message = "the path is not a regular file";
        return Err(io::Error::new(ErrorKind::InvalidInput, message));
    }
    if metadata.len() > max_bytes {
        return Err(too_large(max_bytes));
    }
    // Limit the read too, because the file may have grown since the check, and files in /proc
    // report a length of 0.
    read_bounded(File::open(path)?, max_bytes)
}

fn read_bounded(file: File, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(file.metadata()?.len().min(max_bytes) as usize);
    file.take(max_bytes.saturating_add(1))
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        return Err(too_large(max_bytes));
    }
    Ok(bytes)
}

fn too_large(max_bytes: u64) -> io::Error {
    let message = format!("the file is larger than the limit of {max_bytes} bytes");
    io::Error::new(ErrorKind::FileTooLarge, message)
}

fn text_of(bytes: Vec<u8>) -> io::Result<String> {
    String::from_utf8(bytes)
        .map_err(|_| io::Error::new(ErrorKind::InvalidData, "the file is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::symlink, process::Command};

    use super::*;

    #[test]
    fn a_file_is_read_through_a_link_up_to_the_limit() {
        let folder = tempfile::tempdir().unwrap();
        let link = folder.path().join("link");
        fs::write(folder.path().join("file"), "12345").unwrap();
        symlink("file", &link).unwrap();
        assert_eq!(read_to_string(&link, 5).unwrap(), "12345");
        assert_eq!(read(&link, 4).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert!(modified(&link).is_ok());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_limit_applies_to_a_file_that_reports_no_length() {
        let error = read(Path::new("/proc/self/status"), 4).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
    }

    #[test]
    fn pipes_devices_and_folders_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = folder.path().join("pipe");
        let status = Command::new("mkfifo").arg(&pipe).status().unwrap();
        assert!(status.success());
        for path in [&pipe, Path::new("/dev/null"), folder.path()] {
            assert_eq!(read(path, 5).unwrap_err().kind(), ErrorKind::InvalidInput);
        }
    }
}
