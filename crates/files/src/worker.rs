//! Runs a file operation on another thread, so that the calling code can stop waiting for it.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::mpsc,
    thread::{self, JoinHandle},
    time::Duration,
};

use parking_lot::Mutex;

type Job = Box<dyn FnOnce() + Send>;

/// A thread that runs file operations. It exits once this value is dropped and its last job has
/// returned.
struct Worker {
    jobs: mpsc::Sender<Job>,
    thread: JoinHandle<()>,
}

impl Worker {
    fn start() -> io::Result<Self> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let thread = thread::Builder::new()
            .name("file-reader".to_owned())
            .spawn(move || queue.into_iter().for_each(|job| job()))?;
        Ok(Self { jobs, thread })
    }
}

struct Workers {
    /// An idle worker that is kept for reuse, because agents check their files regularly.
    idle: Option<Worker>,
    /// The threads that timed out, with their paths. A system call cannot be cancelled, so such a path is not tried
    /// again until its thread has ended. That limits the blocked threads to the number of configured files.
    blocked: Vec<(PathBuf, JoinHandle<()>)>,
}

static WORKERS: Mutex<Workers> = Mutex::new(Workers {
    idle: None,
    blocked: Vec::new(),
});

fn is_blocked(path: &Path) -> bool {
    let blocked = &mut WORKERS.lock().blocked;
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
    let idle = WORKERS.lock().idle.take();
    let worker = idle.map_or_else(Worker::start, Ok)?;
    let (reply, replies) = mpsc::sync_channel(1);
    let owned_path = path.to_owned();
    let job = Box::new(move || drop(reply.send(operation(&owned_path))));
    if worker.jobs.send(job).is_err() {
        return Err(io::Error::other("the thread that reads files has ended"));
    }
    let Ok(result) = replies.recv_timeout(timeout) else {
        WORKERS
            .lock()
            .blocked
            .push((path.to_owned(), worker.thread));
        return Err(timed_out());
    };
    WORKERS.lock().idle = Some(worker);
    result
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
