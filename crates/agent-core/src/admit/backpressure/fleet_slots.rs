//! Holds this agent's share of a backend's fleet-wide limit on concurrent requests
//! (`limits.fleet_concurrency`).

use std::sync::atomic::{
    AtomicBool, AtomicU32,
    Ordering::{Relaxed, SeqCst},
};

#[derive(Debug)]
pub(crate) struct FleetSlots {
    /// The number of concurrency slots granted to this agent, or `u32::MAX` if there is no
    /// fleet-wide limit.
    granted: AtomicU32,
    /// Whether the concurrency limit has blocked any request that has not yet been reported to the
    /// control plane.
    were_short: AtomicBool,
}

impl Default for FleetSlots {
    fn default() -> Self {
        Self {
            granted: AtomicU32::new(u32::MAX),
            were_short: AtomicBool::new(false),
        }
    }
}

impl FleetSlots {
    pub(crate) fn get(&self) -> u32 {
        self.granted.load(SeqCst)
    }

    /// Sets how many concurrent requests the control plane has granted this agent, and returns
    /// whether that number increased.
    pub(crate) fn set(&self, slots: u32) -> bool {
        self.get() != slots && self.granted.swap(slots, SeqCst) < slots
    }

    pub(crate) fn note_short(&self) {
        // Check before storing, because an unnecessary write would slow down other cores.
        if !self.were_short.load(Relaxed) {
            self.were_short.store(true, Relaxed);
        }
    }

    pub(crate) fn take_short(&self) -> bool {
        self.were_short.swap(false, Relaxed)
    }
}
