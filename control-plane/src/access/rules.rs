//! What each call needs.

use identity::Role;

/// What a caller must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// Anybody.
    Nothing,
    /// An agent.
    Agent,
    /// An Envoy: an agent that may show a join token instead.
    Envoy,
    /// An agent, whose certificate may have expired.
    Certificate,
    /// A person or a script with at least this role.
    Role(Role),
}

/// What the call at this path needs. Unknown ones need the most, so that a new call is not open
/// by mistake.
pub(super) fn need(path: &str) -> Need {
    let mut parts = path.trim_start_matches('/').split('/');
    let service = parts.next().unwrap_or_default();
    let method = parts.next().unwrap_or_default();
    match (service, method) {
        // Probes and grpcurl's descriptions: they say nothing of the fleet.
        ("grpc.health.v1.Health", _)
        | ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _)
        | ("rampmeter.v1.IdentityService", "Join" | "GetCaller") => Need::Nothing,
        ("rampmeter.v1.IdentityService", "Renew") => Need::Certificate,
        ("rampmeter.v1.AgentService", _) => Need::Agent,
        (
            "envoy.service.load_stats.v3.LoadReportingService"
            | "envoy.service.runtime.v3.RuntimeDiscoveryService",
            _,
        ) => Need::Envoy,
        (
            "rampmeter.v1.FleetService"
            | "rampmeter.v1.HistoryService"
            | "rampmeter.v1.HostService",
            _,
        )
        | ("rampmeter.v1.EndpointService", "ListEndpointDrains")
        | ("rampmeter.v1.RegionService", "ListRegions" | "PredictLoss")
        | ("rampmeter.v1.ShadowService", "GetShadowReport")
        | ("rampmeter.v1.SplitService", "ListSplits")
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
        | ("rampmeter.v1.EndpointService", "DrainEndpoint" | "ClearEndpointDrain") => {
            Need::Role(Role::Operator)
        }
        _ => Need::Role(Role::Admin),
    }
}

/// A call that needs a viewer.
pub(super) const VIEWERS_CALL: &str = "/rampmeter.v1.FleetService/GetFleet";

/// Whether a role for some owners is enough. The test of every call against every token checks their handlers.
pub(super) fn is_open_to_owners(path: &str) -> bool {
    need(path) == Need::Role(Role::Operator) || path == "/rampmeter.v1.ConfigService/ChangeConfig"
}

/// Whether this call is a health check.
pub(super) fn is_health_check(path: &str) -> bool {
    path.starts_with("/grpc.health.v1.Health/")
}
