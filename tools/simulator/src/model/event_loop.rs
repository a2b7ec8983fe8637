//! Models a server like Node.js: each turn of the event loop serves the requests on open
//! connections, and accepts one new connection.

use std::collections::VecDeque;

/// The seconds after which the server closes an idle connection.
const KEEP_ALIVE: f64 = 5.0;

pub(super) struct EventLoop<Job> {
    /// The time at which each idle connection became idle.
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

    /// Records that the server has responded on a connection that stays open.
    pub(super) fn keep_alive(&mut self, now: f64) {
        self.idle.push_back(now);
    }

    /// Returns the requests that the next turn of the event loop serves.
    pub(super) fn turn(&mut self) -> VecDeque<Job> {
        self.readable.extend(self.unaccepted.pop_front());
        std::mem::take(&mut self.readable)
    }
}
