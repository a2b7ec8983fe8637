//! Reads a file that the command line names. Such a file may also be a pipe or a device, as with
//! the shell's `<(command)` or `/dev/stdin`.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{TIMEOUT, read_bounded, read_without_timeout, text_of, worker};

/// How long a named pipe may be without a writer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a pipe's writer may take. It can be a command that fetches a secret over the network.
const WRITER_TIMEOUT: Duration = Duration::from_secs(60);

type Outcome = Result<Vec<u8>, (ErrorKind, String)>;

/// The result of reading each pipe or device. Programs check their files regularly, and a second
/// read of a pipe would return nothing, or the rest of a file that was too large.
static STREAMS: Mutex<BTreeMap<PathBuf, Outcome>> = Mutex::new(BTreeMap::new());

/// Reads a whole file that the command line names. A pipe or device is read only once, and later
/// calls return the same result.
///
/// # Errors
/// Fails if the file cannot be opened, is larger than `max_bytes`, or cannot be read in time.
pub fn read_argument(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let regular = worker::run(path, TIMEOUT, move |path| {
        let is_file = fs::metadata(path)?.is_file();
        is_file
            .then(|| read_without_timeout(path, max_bytes))
            .transpose()
    });
    if let Some(bytes) = regular? {
        return Ok(bytes);
    }
    let known = STREAMS.lock().get(path).cloned();
    let outcome = known.unwrap_or_else(|| {
        let outcome = read_stream(path, max_bytes, OPEN_TIMEOUT)
            .map_err(|error| (error.kind(), error.to_string()));
        STREAMS.lock().insert(path.to_owned(), outcome.clone());
        outcome
    });
    outcome.map_err(|(kind, message)| io::Error::new(kind, message))
}

/// Reads a whole file that the command line names, as text.
///
/// # Errors
/// Fails for the same reasons as [`read_argument`], or if the file is not UTF-8.
pub fn read_argument_to_string(path: &Path, max_bytes: u64) -> io::Result<String> {
    text_of(read_argument(path, max_bytes)?)
}

fn read_stream(path: &Path, max_bytes: u64, open_timeout: Duration) -> io::Result<Vec<u8>> {
    // A worker may wait for this pipe forever. Give it another key than `path`, which must stay
    // readable if a regular file replaces the pipe.
    let key = path.join("stream");
    let path = path.to_owned();
    worker::run(&key, open_timeout, move |_| File::open(path))
        .and_then(|file| worker::run(&key, WRITER_TIMEOUT, move |_| read_bounded(file, max_bytes)))
        .map_err(|error| match error.kind() {
            ErrorKind::TimedOut => io::Error::new(
                ErrorKind::TimedOut,
                "the path is a pipe or device, and nothing wrote a whole file to it in time",
            ),
            _ => error,
        })
}

#[cfg(test)]
mod tests {
    use std::{process::Command, thread};

    use super::*;

    fn pipe_in(folder: &Path) -> PathBuf {
        let pipe = folder.join("pipe");
        let status = Command::new("mkfifo").arg(&pipe).status();
        assert!(status.is_ok_and(|status| status.success()));
        pipe
    }

    #[test]
    fn a_pipe_keeps_its_contents_until_a_file_replaces_it() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = pipe_in(folder.path());
        thread::scope(|scope| {
            scope.spawn(|| fs::write(&pipe, "piped").unwrap());
            assert_eq!(read_argument(&pipe, 5).unwrap(), b"piped");
        });
        assert_eq!(read_argument(&pipe, 5).unwrap(), b"piped");

        fs::remove_file(&pipe).unwrap();
        for text in ["one", "two"] {
            fs::write(&pipe, text).unwrap();
            assert_eq!(read_argument_to_string(&pipe, 5).unwrap(), text);
        }
    }

    #[test]
    fn a_pipe_without_a_writer_times_out_and_can_be_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = pipe_in(folder.path());
        let error = read_stream(&pipe, 5, Duration::ZERO).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);

        fs::write(folder.path().join("new"), "file").unwrap();
        fs::rename(folder.path().join("new"), &pipe).unwrap();
        assert_eq!(read_argument(&pipe, 5).unwrap(), b"file");
    }

    #[test]
    fn a_device_is_read_up_to_the_limit() {
        assert_eq!(read_argument(Path::new("/dev/null"), 5).unwrap(), b"");
        let error = read_argument(Path::new("/dev/zero"), 5).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
    }
}
