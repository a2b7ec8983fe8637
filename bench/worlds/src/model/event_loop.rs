//! A server like Node: each turn of its loop serves the requests on open connections, and accepts one new connection.

use std::collections::VecDeque;

/// Seconds after which it closes an idle connection.
const KEEP_ALIVE: f64 = 5.0;

pub(super) struct EventLoop<Job> {
    /// Since when each open connection is idle.
    idle: VecDeque<f64>,
    readable: VecDeque<Job>,
    unaccepted: VecDeque<Job>,
}

impl<Job> Default for EventLoop<Job> {
    fn default() -> Self {
        Self {
            idle: VecDeque::new(),
            readable: VecDeque::new(),
            unaccepted: VecDeque::new(),
        }
    }
}

impl<Job> EventLoop<Job> {
    pub(super) fn receive(&mut self, job: Job, now: f64) {
        self.idle.retain(|since| now - since < KEEP_ALIVE);
        match self.idle.pop_back() {
            Some(_) => self.readable.push_back(job),
            None => self.unaccepted.push_back(job),
        }
    }

    /// It has answered on a connection that is still open.
    pub(super) fn keep_alive(&mut self, now: f64) {
        self.idle.push_back(now);
    }

    /// The jobs of its next turn.
    pub(super) fn turn(&mut self) -> VecDeque<Job> {
        self.readable.extend(self.unaccepted.pop_front());
        std::mem::take(&mut self.readable)
    }
}
