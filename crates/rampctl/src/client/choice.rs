//! Chooses one of several control plane addresses. They are tried concurrently, because an address
//! in a lost region does not respond at all.

use std::{sync::Mutex, time::Duration};

use tokio::time::{sleep, timeout};
use tonic::{body::Body, client::GrpcService, codegen, transport::Channel};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use super::Client;
use crate::failure::Failure;

/// How long a replica that cannot control the whole fleet is held back in favour of one that can.
/// The time covers a TLS connection and one call to another continent.
const HELD_BACK: Duration = Duration::from_secs(1);

/// Returns the first address that responds, with its channel, or else each address's error.
pub(super) async fn first<'a, F: Future<Output = Result<Channel, String>>>(
    addresses: &[&'a str],
    within: Duration,
    open: impl Fn(&'a str) -> F,
) -> Result<(&'a str, Channel), Vec<String>> {
    let reasons = Mutex::new(vec![String::new(); addresses.len()]);
    let held_back = HELD_BACK + network::ATTEMPT_DELAY * addresses.len() as u32;
    let mut attempts = Vec::new();
    for (index, address) in addresses.iter().copied().enumerate() {
        let opening = open(address);
        let reasons = &reasons;
        attempts.push(async move {
            let channel = opening.await.map_err(|reason| {
                if let Ok(mut reasons) = reasons.lock() {
                    reasons[index] = reason;
                }
            })?;
            if addresses.len() > 1
                && timeout(within, is_degraded(channel.clone())).await != Ok(false)
            {
                sleep(held_back).await;
            }
            Ok::<_, ()>((address, channel))
        });
    }
    let chosen = network::race(attempts, network::ATTEMPT_DELAY).await;
    chosen.map_err(|_| reasons.into_inner().unwrap_or_default())
}

/// Returns whether the replica has lost its store, or uses a store that a newer one has replaced.
async fn is_degraded<T>(channel: T) -> bool
where
    T: GrpcService<Body>,
    T::ResponseBody: codegen::Body<Data = codegen::Bytes> + Send + 'static,
    <T::ResponseBody as codegen::Body>::Error: Into<codegen::StdError> + Send,
{
    let service = "rampmeter.v1.OperatorService".to_owned();
    let response = HealthClient::new(channel)
        .check(HealthCheckRequest { service })
        .await;
    response.is_ok_and(|response| response.get_ref().status() == ServingStatus::NotServing)
}

impl Client {
    /// Returns the address of the connected control plane.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Returns the addresses in `--control-plane` other than the connected one.
    pub(crate) fn other_addresses(&self) -> Vec<String> {
        let others = self.all.split(',').filter(|url| *url != self.address);
        others.map(str::to_owned).collect()
    }

    /// Connects to the control plane at `address` with the same credentials.
    pub(crate) async fn at(&self, address: &str) -> Result<Self, Failure> {
        Self::connect(address, self.timeout, self.proof.clone()).await
    }

    /// Returns whether the connected replica uses the fleet's current store.
    pub(crate) async fn has_store(&self) -> bool {
        timeout(self.timeout, is_degraded(self.channel.clone())).await == Ok(false)
    }
}
