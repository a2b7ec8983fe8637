//! Defines the credential or role that each gRPC call requires.

use identity::Role;

/// The credential or role that a call requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// The call needs no credentials.
    Nothing,
    /// The client must be an agent.
    Agent,
    /// The client must be an Envoy, which may present a join token instead of a certificate.
    Envoy,
    /// The client must be an agent with a certificate, which may have expired.
    Certificate,
    /// The client must be a person or a script with at least this role.
    Role(Role),
}

/// Returns what the call at `path` requires. Unlisted calls require the admin role, so that a new
/// call is never left open by mistake.
pub(super) fn need(path: &str) -> Need {
    let mut parts = path.trim_start_matches('/').split('/');
    let service = parts.next().unwrap_or_default();
    let method = parts.next().unwrap_or_default();
    match (service, method) {
        // Health checks and reflection (for grpcurl) are open, because they reveal nothing about
        // the fleet.
        ("grpc.health.v1.Health", _)
        | ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _)
        | ("rampmeter.v1.IdentityService", "Join" | "GetCaller") => Need::Nothing,
        ("rampmeter.v1.IdentityService", "Renew") => Need::Certificate,
        ("rampmeter.v1.AgentService" | "rampmeter.v1.ReplicaService", _) => Need::Agent,
        (
            "envoy.service.load_stats.v3.LoadReportingService"
            | "envoy.service.runtime.v3.RuntimeDiscoveryService",
            _,
        ) => Need::Envoy,
        (
            "rampmeter.v1.FleetService"
            | "rampmeter.v1.HistoryService"
            | "rampmeter.v1.HostService"
            | "rampmeter.v1.TrafficService",
            _,
        )
        | ("rampmeter.v1.EndpointService", "ListEndpointDrains" | "ListStandbys")
        | ("rampmeter.v1.RegionService", "ListRegions" | "PredictLoss")
        | ("rampmeter.v1.ConfigService", "GetServiceSettings")
        | ("rampmeter.v1.ShadowService", "GetShadowReport")
        | ("rampmeter.v1.SplitService", "ListSplits")
        | ("rampmeter.v1.WriteRegionService", "ListWriteRegions")
        | ("rampmeter.v1.OperatorService", "GetConfig")
        | ("rampmeter.v1.ConfigService", "CheckConfig" | "ListOwners" | "GetUnrouted")
        | ("rampmeter.v1.RolloutService", "ListRollouts")
        | ("rampmeter.v1.IdentityService", "ListRevocations") => Need::Role(Role::Viewer),
        (
            "rampmeter.v1.OperatorService",
            "OverrideBackend" | "ClearOverride" | "DrainRegion" | "ClearDrain" | "ApprovePlan"
            | "StartDrill" | "StopDrill",
        )
        | ("rampmeter.v1.ConfigService", "RevertConfig")
        | (
            "rampmeter.v1.RolloutService",
            "PauseRollout" | "ResumeRollout" | "PromoteRollout" | "AbortRollout",
        )
        | ("rampmeter.v1.RegionService", "DrainMovableServices")
        | ("rampmeter.v1.SplitService", "RollBackSplit" | "ResumeSplit")
        | ("rampmeter.v1.WriteRegionService", "MoveWriteRegion")
        | ("rampmeter.v1.EndpointService", "DrainEndpoint" | "ClearEndpointDrain") => {
            Need::Role(Role::Operator)
        }
        _ => Need::Role(Role::Admin),
    }
}

/// The path of a call that requires only the viewer role. A client whose role covers only some
/// teams' services is authenticated as if it were making this call.
pub(super) const VIEWERS_CALL: &str = "/rampmeter.v1.FleetService/GetFleet";

/// Returns whether the call at `path` is open to a client whose role covers only the services of
/// certain owners (teams). The handler of such a call must restrict the client to those services. A
/// test verifies this by trying every call with every kind of token.
pub(super) fn is_open_to_owners(path: &str) -> bool {
    need(path) == Need::Role(Role::Operator) || path == "/rampmeter.v1.ConfigService/ChangeConfig"
}

/// Returns whether every viewer may make the call at `path`, which therefore changes nothing.
pub(crate) fn is_for_viewers(path: &str) -> bool {
    need(path) == Need::Role(Role::Viewer)
}

/// Returns whether the call at `path` steers traffic or a rollout. Such a call never waits for its turn, unlike
/// a change of the configuration.
pub(crate) fn is_steering(path: &str) -> bool {
    need(path) == Need::Role(Role::Operator) && !path.starts_with("/rampmeter.v1.ConfigService/")
}

/// Returns whether `path` is a gRPC health check.
pub(super) fn is_health_check(path: &str) -> bool {
    path.starts_with("/grpc.health.v1.Health/")
}

/// Returns whether the call at `path` is for people and scripts, and requires a role.
pub(crate) fn needs_role(path: &str) -> bool {
    matches!(need(path), Need::Role(_))
}
