//! Measures the memory cost of an idle connection, by comparing a gateway's memory before and after
//! many clients connect.

use std::time::Duration;

use anyhow::{Context, ensure};

use crate::{
    crowd::{Crowd, Identity},
    gateway::{Duty, Gateway, Kind},
    lab::Lab,
    usage::resident,
};

/// The number of clients that each keep one idle connection.
pub const CROWD: usize = 5_000;

/// The time to wait for connections to count as idle and for memory to be released.
const SETTLED: Duration = Duration::from_secs(6);

/// A gateway's memory before and after the idle clients connect, in MiB.
#[derive(Debug)]
pub struct Growth {
    /// The memory after a single request.
    pub before: f64,
    /// The memory with all idle clients connected.
    pub after: f64,
}

impl Growth {
    /// Returns the memory per connection, in KiB.
    pub fn each(&self) -> f64 {
        (self.after - self.before) * 1024.0 / CROWD as f64
    }
}

impl Lab {
    /// Starts a gateway and measures its memory as the idle clients connect, over TLS if `identity`
    /// is given.
    ///
    /// # Errors
    /// Fails if the gateway does not start, or does not serve and keep every connection.
    pub async fn growth(&self, kind: Kind, identity: Option<&Identity>) -> anyhow::Result<Growth> {
        let duty = Duty {
            crowd: true,
            identity: identity.map(|identity| identity.file.clone()),
            ..self.forward()
        };
        let gateway = Gateway::start(kind, &duty, self.dir()).await?;
        // Connect one client first, so that one-time allocations are not attributed to the idle
        // connections.
        Crowd::gather(1, gateway.address, identity).await?;
        tokio::time::sleep(SETTLED).await;
        let mib = || Ok::<_, anyhow::Error>(resident(gateway.id())? as f64 / f64::from(1 << 20));
        let before = mib()?;
        let crowd = Crowd::gather(CROWD, gateway.address, identity).await;
        let crowd = crowd.with_context(|| kind)?;
        tokio::time::sleep(SETTLED).await;
        let after = mib()?;
        let left = crowd.leave()?;
        ensure!(
            left == CROWD,
            "{kind} kept {left} of {CROWD} idle connections"
        );
        Ok(Growth { before, after })
    }
}
