//! Implements `rampctl endpoint`, which drains and undrains individual endpoints.

use rampmeter_api::v1::{
    ClearEndpointDrainRequest, DrainEndpointRequest, ListEndpointDrainsRequest,
};

use super::Io;
use crate::{
    cli::{Endpoint, Output, Target},
    client::Client,
    failure::Failure,
    view::endpoints,
};

pub(super) async fn run(
    client: &Client,
    output: Output,
    io: &mut Io<'_>,
    command: Endpoint,
) -> Result<(), Failure> {
    let fields = |Target {
                      endpoint,
                      backend,
                      why,
                  }| {
        (
            endpoint,
            backend.unwrap_or_default(),
            why.reason,
            client.actor(why.actor),
        )
    };
    let warnings = match command {
        Endpoint::Drain { target, expires_in } => {
            let mut request = DrainEndpointRequest::default();
            (
                request.endpoint,
                request.backend,
                request.reason,
                request.actor,
            ) = fields(target);
            request.expires_in = expires_in.try_into().ok();
            let answer = client.answer(
                client
                    .endpoints()
                    .drain_endpoint(client.request(request))
                    .await,
            )?;
            io.answer(output, &answer, |answer, eye| {
                endpoints::changed(&answer.drains, eye)
            })?;
            answer.warnings
        }
        Endpoint::Undrain(target) => {
            let mut request = ClearEndpointDrainRequest::default();
            (
                request.endpoint,
                request.backend,
                request.reason,
                request.actor,
            ) = fields(target);
            let answer = client.answer(
                client
                    .endpoints()
                    .clear_endpoint_drain(client.request(request))
                    .await,
            )?;
            io.answer(output, &answer, |answer, eye| {
                endpoints::changed(&answer.drains, eye)
            })?;
            answer.warnings
        }
        Endpoint::List => {
            let request = client.request(ListEndpointDrainsRequest::default());
            let answer = client.answer(client.endpoints().list_endpoint_drains(request).await)?;
            return io.answer(output, &answer, |answer, eye| {
                endpoints::list(&answer.drains, eye)
            });
        }
    };
    warnings.iter().try_for_each(|warning| io.warn(warning))
}
