//! The faults of Rampmeter's own processes, and of the store that its replicas share.

use std::fmt;

/// The seconds after which a replica or the store counts as recovered from its last fault.
pub(crate) const SETTLES_WITHIN: f64 = 15.0;

/// A fault of one replica or agent. The process is back when the fault ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessFault {
    pub(crate) of: Process,
    /// The number of the replica or agent, from 0.
    pub(crate) nth: usize,
    pub(crate) how: Interruption,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Process {
    Replica,
    Agent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Interruption {
    /// The process ends at once, and a new one starts.
    Kill,
    /// The process does not run, but keeps its memory and its connections.
    Freeze,
    /// The process shuts down gracefully, and a new one starts.
    Restart,
}

/// A fault of the store.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum StoreFault {
    /// Every call takes `extra` seconds longer.
    Slow { extra: f64 },
    /// A share of the calls times out, half of them after the write, and that share of hints is lost.
    Timeouts { share: f64 },
    /// One replica cannot reach the store.
    Cut { nth: usize },
    /// No replica can reach the store, which then lacks the writes of its last `loses` seconds.
    Failover { loses: f64 },
}

impl fmt::Display for ProcessFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of = match self.of {
            Process::Replica => "replica",
            Process::Agent => "agent",
        };
        let how = match self.how {
            Interruption::Kill => "has been killed",
            Interruption::Freeze => "is frozen",
            Interruption::Restart => "restarts",
        };
        write!(f, "{of} {} {how}", self.nth)
    }
}

impl fmt::Display for StoreFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slow { extra } => write!(f, "the store takes {:.0} ms longer", extra * 1e3),
            Self::Timeouts { share } => {
                write!(f, "{:.0} % of the store's calls time out", share * 100.0)
            }
            Self::Cut { nth } => write!(f, "replica {nth} cannot reach the store"),
            Self::Failover { loses } => {
                write!(f, "the store fails over, and loses {loses:.1} s of writes")
            }
        }
    }
}
