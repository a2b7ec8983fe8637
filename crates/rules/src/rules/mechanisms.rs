//! Lists the mechanisms.

rules! {
    /// A rule that can reject, delay or move a request, or eject an endpoint.
    Mechanism, "This rule ";

    FleetBreaker = "breaker.fleet", "opens a breaker for the whole fleet";
    PopBreaker = "breaker.pop", "opens a breaker for one POP";
    LocalBreaker = "breaker.local", "opens a breaker at one agent";
    Takeover = "breaker.takeover", "keeps a breaker open at an agent that has lost the control plane";
    SlowCalls = "breaker.slow-calls", "opens a breaker for slow calls";
    Streak = "breaker.streak", "opens a quiet backend's breaker after consecutive failures";
    Relapse = "breaker.relapse", "reopens a quiet backend's breaker if its first requests fail";
    RegionDown = "breaker.region-down", "opens a breaker sooner if other services in its region are down";
    SingleReporters = "breaker.single-reporters", "lets POPs vote in which only one agent has seen failures";
    OpenEverywhere = "breaker.open-everywhere", "opens a breaker that every agent has opened by itself";
    OlderEvidence = "breaker.older-evidence", "counts a quiet backend's failures from before the window";
    SilentBackend = "breaker.silent", "blames no URL or client if the backend responds to nobody";
    HungRegion = "breaker.hung", "opens a hung backend's breaker although its standby is too small";
    LongerOpen = "breaker.longer-open", "keeps a breaker open for longer each time";
    OpenForRetryAfter = "breaker.retry-after",
        "keeps a breaker open for as long as the backend's Retry-After asks";
    Trials = "breaker.trials", "admits only trial requests until they succeed";
    TrialsAwaitChecks = "breaker.await-checks",
        "postpones trials while all endpoints fail their health checks";
    Ramp = "breaker.ramp", "returns traffic gradually after a breaker closes";
    RampCut = "breaker.ramp-cut", "halves a ramp's traffic after new failures";

    Throttle = "throttle.rejections", "throttles a backend that rejects requests";
    ThrottleErrors = "throttle.errors", "treats the errors in a traffic spike as rejections";
    ThrottleAgain = "throttle.again", "restores a throttle if rejections rise without it";
    ThrottleServedShare = "throttle.served-share",
        "throttles a backend to the share that it serves under its limit";
    ThrottleQueue = "throttle.queue", "throttles a slow backend for proxies that cannot limit concurrency";
    ThrottleDraining = "throttle.draining",
        "sends only a trickle while a silent backend works off abandoned requests";

    FleetLimit = "limit.fleet", "limits a backend's concurrency for the whole fleet";
    LocalLimit = "limit.local", "limits a backend's concurrency at an agent without a control plane";
    ContingencyLimit = "limit.contingency",
        "limits a backend that is overrun while no control plane is reachable";
    SlowFailures = "limit.slow-failures", "lowers the limit to test whether load causes slow failures";
    Halving = "limit.halving", "halves the limit if almost all clients give up";
    CapacityTests = "limit.capacity-tests", "varies the limit to measure the backend's workers";
    RememberedCapacity = "limit.remembered", "starts a limit from the capacity that an earlier overload has shown";
    Resizing = "limit.resizing", "scales the limit with the number of endpoints";
    FewEndpoints = "limit.few-endpoints", "limits a backend after an outage to the share of the endpoints that have returned";
    EarlyRejection = "limit.early-rejection",
        "rejects requests without queueing them in a sustained overload";
    ExcessPolls = "limit.excess-polls", "gives a slot to long polls beyond their usual number";
    AbandonedSlots = "limit.abandoned-slots", "keeps the slot of a request whose client has left";
    Bulkhead = "limit.bulkhead", "caps a client or route whose slow requests occupy the backend";
    Quota = "limit.quota", "enforces `quota`";
    MaxConcurrency = "limit.max-concurrency", "enforces the configured limits on a backend's concurrency";
    EndpointConcurrency = "limit.endpoint-concurrency", "enforces `limits.endpoint_concurrency`";
    EvictStalled = "limit.evict-stalled", "disconnects a stalled client to free its slot";

    Queue = "queue.wait", "lets requests wait for a free slot";
    HeavyClients = "queue.heavy-last", "serves the requests of heavy clients and URLs last";
    LongRequests = "queue.long-last", "serves long requests last";
    NewestFirst = "queue.newest-first", "serves the newest requests first once clients give up";

    Plan = "move.plan", "divides traffic among regions by the failover plan";
    PlanShedding = "move.shedding", "rejects the demand for which the plan has no capacity";
    LearnedCapacity = "move.learned-capacity", "plans with a capacity that is learned from a region's healthy traffic";
    LoadReports = "move.load-reports", "limits a region by the load that it reports";
    UnseenDemand = "move.unseen-demand", "plans for the demand of agents that no replica hears";
    DemandFloor = "move.demand-floor", "plans with the earlier demand while agents may be missing";
    CalmFailback = "move.calm-failback", "returns no traffic to a region that shows failures";
    RelieveOverrun = "move.relieve-overrun", "makes Envoy and HAProxy send less to an overrun standby";
    GradualFailback = "move.gradual-failback", "returns traffic to its home region gradually";
    ContingencyPlan = "move.contingency-plan",
        "avoids a region that was lost together with the control plane";
    UnreachableStandby = "move.unreachable-standby",
        "leaves a standby out of the plan if it accepts no connections";
    Overflow = "move.overflow", "sends the requests that a limit or throttle rejects to another region";
    BusyStandby = "move.busy-standby", "prefers the less busy of two standbys";
    StandbyTrial = "move.standby-trial", "uses a failing region's requests as trials of its standby";
    MoveReads = "move.slow-reads", "sends a slow region's reads elsewhere, for the whole fleet";
    AvoidSlow = "move.slow", "makes one agent avoid a slow region";
    AvoidResets = "move.resets", "makes one agent avoid a region whose connections break";
    AvoidUnreachable = "move.unreachable",
        "makes an agent without a control plane avoid a region that fails its probes";
    AvoidRetryAfter = "move.retry-after", "makes one agent avoid a region that sends Retry-After";
    AvoidUnhealthy = "move.unhealthy", "avoids a region whose endpoints all fail their health checks";
    FleetKindMove = "kind.fleet", "moves a failing URL or method for the whole fleet";
    AgentKindMove = "kind.agent", "moves a failing URL or method at one agent";

    EjectInARow = "ejection.in-a-row", "makes one agent eject an endpoint after consecutive failures";
    AgentEjection = "ejection.agent", "makes one agent eject an endpoint that does worse than the others";
    FleetEjection = "ejection.fleet", "ejects an endpoint for the fleet or for some POPs";
    EjectSlow = "ejection.slow", "lets slow and hanging requests eject an endpoint";
    EjectRejecting = "ejection.rejecting", "lets overload responses eject an endpoint";
    Rotation = "ejection.rotation", "ends the oldest ejection to make room for a new one";
    Probation = "ejection.probation", "ejects an endpoint again if its first request after an ejection fails";
    LongerEjection = "ejection.longer", "makes each ejection in a row last longer";
    EndpointTrials = "ejection.trials", "keeps an endpoint ejected until trial requests succeed";
    GradualReturn = "ejection.gradual-return", "returns an endpoint's traffic gradually";

    LeastRequests = "balance.least-requests", "prefers the endpoint with fewer requests in flight";
    Latency = "balance.latency", "sends fewer requests to a much slower endpoint";
    Misses = "balance.misses", "sends fewer requests to an endpoint that has just failed some";
    SlowStart = "balance.slow-start", "sends fewer requests to a new endpoint";
    HealthChecks = "balance.health-checks", "avoids an endpoint that fails its health checks";
    FirstCheck = "balance.first-check", "avoids a new endpoint until it passes a health check";

    RetryUnsent = "retry.unsent", "retries a request for which no connection could be opened";
    RetryBroken = "retry.broken", "retries a request whose connection broke";
    RetryRejected = "retry.rejected", "retries a request that an endpoint rejected";
    RetryFailed = "retry.failed", "retries a request that failed in another way";
    RetryUnprocessed = "retry.unprocessed", "resends a request that an HTTP/2 server did not process";
    RetryElsewhere = "retry.other-region", "sends a retry to another region";
    WaitForConnection = "retry.wait-for-connection",
        "lets a request wait until an endpoint accepts a connection";
    LeaveEjected = "retry.leave-ejected", "resends a request that hangs at an ejected or unhealthy endpoint";
    LeaveSilent = "retry.leave-silent", "resends a request that hangs while other endpoints respond";
    Probe = "retry.probe", "sends a read to an endpoint at which another hangs, to see whether it responds";
    LeaveRegion = "retry.leave-region", "resends a request that hangs in a region whose breaker has opened";
}
