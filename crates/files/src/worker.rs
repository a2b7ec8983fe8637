//! Runs a file operation on another thread, so that the calling code can stop waiting for it.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::mpsc,
    thread::{self, JoinHandle},
    time::Duration,
};

use parking_lot::Mutex;

/// The threads that timed out, with their paths. A system call cannot be cancelled, so such a path is not tried
/// again until its thread has ended. That limits the blocked threads to the number of configured files.
static BLOCKED: Mutex<Vec<(PathBuf, JoinHandle<()>)>> = Mutex::new(Vec::new());

fn is_blocked(path: &Path) -> bool {
    let mut blocked = BLOCKED.lock();
    blocked.retain(|(_, thread)| !thread.is_finished());
    blocked.iter().any(|(known, _)| known == path)
}

/// Returns the result of `operation`, or an error after `timeout`.
pub(crate) fn run<T: Send + 'static>(
    path: &Path,
    timeout: Duration,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let timed_out = || io::Error::new(ErrorKind::TimedOut, "the file system does not respond");
    if is_blocked(path) {
        return Err(timed_out());
    }
    let (reply, replies) = mpsc::sync_channel(1);
    let owned_path = path.to_owned();
    let thread = thread::Builder::new()
        .name("file-reader".to_owned())
        .spawn(move || drop(reply.send(operation(&owned_path))))?;
    replies.recv_timeout(timeout).unwrap_or_else(|_| {
        BLOCKED.lock().push((path.to_owned(), thread));
        Err(timed_out())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_path_times_out_fails_at_once_afterwards_and_recovers() {
        let long = Duration::from_secs(60);
        let path = Path::new("blocked");
        let (release, released) = mpsc::channel::<()>();
        let blocking = move |_: &Path| Ok(released.recv());
        let error = run(path, Duration::ZERO, blocking).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);

        assert!(run(path, long, |_| Ok(())).is_err());
        assert!(run(Path::new("other"), long, |_| Ok(())).is_ok());

        drop(release);
        while is_blocked(path) {
            thread::yield_now();
        }
        assert!(run(path, long, |_| Ok(())).is_ok());
    }
}
