//! Formats the API's protobuf messages as JSON, for `--output json`.

use std::io;

use prost::Message;
use rampmeter_api::json;
use serde_json::Serializer;

/// A message that can be printed as JSON. `NAME` is its full protobuf name, which is used to look
/// up its schema.
pub(crate) trait Named: Message {
    const NAME: &'static str;
}

macro_rules! named {
    ($($message:ident)*) => {$(
        impl Named for rampmeter_api::v1::$message {
            const NAME: &'static str = concat!("rampmeter.v1.", stringify!($message));
        }
    )*};
}

named! {
    ApplyConfigResponse ApprovePlanResponse ClearDrainResponse ClearOverrideResponse
    CreateJoinTokenResponse CreateTokenResponse GetCallerResponse ListRevocationsResponse
    LiftRevocationResponse RevokeResponse
    DrainRegionResponse DropCandidateResponse Event ExplainBackendResponse GetCandidateResponse
    GetConfigResponse GetDrillResponse GetFleetResponse GetServiceResponse ListAgentsResponse
    ListBackendsResponse ListDrillsResponse ListEventsResponse ListServicesResponse
    OverrideBackendResponse WatchBackendsResponse
    ClearEndpointDrainResponse DrainEndpointResponse GetOutageResponse ListEndpointDrainsResponse
    ListHostsResponse ListOutagesResponse ListTokensResponse
    ChangeConfigResponse ListRolloutsResponse Rollout
    ListEndpointsResponse ListRoutesResponse
    ListSplitsResponse ResumeSplitResponse RollBackSplitResponse
    GetShadowReportResponse ListRegionsResponse PredictLossResponse
    ListWriteRegionsResponse MoveWriteRegionResponse
}

/// Formats `message` as JSON, on one line unless `pretty` is set. Fields appear in the order of the
/// API definition.
pub(crate) fn text<M: Named>(message: &M, pretty: bool) -> io::Result<String> {
    let message = json::decode(M::NAME, &message.encode_to_vec()).map_err(io::Error::other)?;
    let mut text = Vec::new();
    if pretty {
        json::write(&message, &mut Serializer::pretty(&mut text))?;
    } else {
        json::write(&message, &mut Serializer::new(&mut text))?;
    }
    text.push(b'\n');
    let text = String::from_utf8(text).map_err(io::Error::other)?;
    Ok(fleet_rules::text::escape_json(&text).into_owned())
}

/// Formats the message `list` as a JSON document and adds a `hosts` field from `hosts`, so that
/// `rampctl agents` can print the agents and their machines in one document.
pub(crate) fn with_hosts(
    list: &impl Named,
    hosts: &rampmeter_api::v1::ListHostsResponse,
) -> io::Result<String> {
    let hosts: serde_json::Value = serde_json::from_str(&text(hosts, false)?)?;
    let hosts = format!("{:#}", hosts["hosts"]).replace('\n', "\n  ");
    let list = text(list, true)?;
    let hosts = fleet_rules::text::escape_json(&hosts);
    Ok(format!(
        "{},\n  \"hosts\": {hosts}\n}}\n",
        list.trim_end().trim_end_matches('}').trim_end()
    ))
}
