//! Lists the exceptions. `rampctl explain` prints a description after the word "because".

rules! {
    /// A rule that suppresses or ends a [`Mechanism`](super::Mechanism).
    Exception, "This rule applies if ";

    // These keep a breaker closed.
    OneUrl = "breaker.one-url", "only one URL or path prefix is affected, or only URLs that were not served before";
    OneClient = "breaker.one-client", "only one client is affected";
    OneEndpoint = "breaker.one-endpoint", "only one endpoint is affected, or the requests broke in one crash";
    OneAgent = "breaker.one-agent", "only one agent sees the fault, so its own network may be the cause";
    Quorum = "breaker.quorum", "too few POPs confirm the fault (breaker.quorum)";
    WorstSource = "breaker.worst-source",
        "the evidence is too weak without the agent or POP that has the most failures";
    Coverage = "breaker.coverage", "too few agents are reporting (breaker.min_coverage)";
    Unreported = "breaker.unreported", "agents may not have reported their successful requests yet";
    MissingPops = "breaker.missing-pops",
        "the traffic has only just begun, and some POPs have not reported yet";
    StillServes = "breaker.still-serves", "the backend may still serve some requests";
    ExcessErrors = "breaker.excess-errors",
        "the errors come with a traffic spike, and the backend still serves as many requests as before";
    OldTimeouts = "breaker.old-timeouts", "the timeouts are left over from a fault that has ended";
    NoStandby = "breaker.no-standby",
        "no other region could take all of its traffic, so it opens only if nearly all requests fail";
    NoFasterRegion = "breaker.no-faster-region",
        "no other region would be faster and have room for the traffic";
    Spike = "breaker.spike",
        "the slowness comes with a traffic spike, which would overload the next region too";
    Pause = "slow.pause", "the slowness has lasted no longer than a pause, such as a garbage collection";
    QuickAgain = "breaker.quick-again", "the latest responses were quick again";
    Starting = "slow.starting", "the slowness follows a start or a return, and only traffic cures it";
    OtherPopsFail = "breaker.other-pops-fail",
        "other POPs see failures too, so the fault is not that of one POP";
    LocalRejections = "breaker.local-rejections",
        "the rejections at one POP or agent may be aimed at a single client";
    FleetDecides = "breaker.fleet-decides",
        "no other region could take all of its traffic, and the control plane has more evidence than one agent";
    FailingCallee = "breaker.failing-callee",
        "the errors come from a service that the backend calls, which has its own breaker";
    Maintenance = "breaker.maintenance",
        "no other region could take all of its traffic, and the backend's own 503 with Retry-After is more useful to clients";
    JustClosed = "breaker.just-closed", "it closed only a moment ago";
    BlastRadius = "breaker.blast-radius", "so many breakers have just opened that the telemetry may be wrong";

    // These close a breaker sooner.
    ShortStall = "breaker.short-stall", "the backend may only have stalled or be restarting, so trials begin early";
    ShortRamp = "breaker.short-ramp", "the outage was shorter than the ramp";
    PendingTrial = "breaker.pending-trial",
        "a trial request has lasted longer than the backend's failures take";
    ChecksAsTrials = "breaker.checks-as-trials",
        "there is too little traffic for trials, and health checks pass";
    NoTraffic = "breaker.no-traffic",
        "there is too little traffic for trials, and there are no health checks";
    ServedMeanwhile = "breaker.served-meanwhile",
        "agents used the backend successfully while they had no control plane";
    NewEndpoints = "breaker.new-endpoints", "the backend's endpoints have been replaced";
    SlowIsBetter = "breaker.slow-is-better",
        "the backend is only slow, and no other region can serve any more";

    ThrottleOneAgent = "throttle.one-agent", "only one agent or POP sees the rejections";
    ThrottleFewSources = "throttle.few-sources", "only a few URLs or clients are rejected";
    ThrottleNoEffect = "throttle.no-effect", "the backend serves fewer requests under the throttle";
    ThrottleSpikeOver = "throttle.spike-over", "the traffic spike is over";
    ThrottleFailingCallee = "throttle.failing-callee",
        "the errors come from a service that the backend calls";
    ThrottledForQueue = "throttle.for-queue", "the backend is already throttled for its queue";
    ReplacedByLimit = "throttle.replaced-by-limit", "a concurrency limit already does the throttle's job";
    ProxyKeepsSending = "throttle.proxy-keeps-sending",
        "the backend is not known to be down, so Envoy and HAProxy reject nothing";

    LongPolls = "limit.long-polls", "the request is a long poll";
    SilentPolls = "limit.silent-polls",
        "clients keep waiting for a silent backend, so their requests may be long polls";
    LongRunning = "limit.long-running", "the supposed queue consists of long-running requests";
    SteadyBacklog = "limit.steady-backlog", "the backlog neither grows nor loses clients";
    UnprovenQueue = "limit.unproven-queue", "no test has shown yet that the slow backend is full";
    Probes = "limit.probes", "a few requests must find out whether the backend has recovered";
    LimitedCallee = "limit.limited-callee", "the backend only waits for a service that has its own limit";
    Starving = "queue.starving", "a request has waited long behind lighter ones";

    ReadsFirst = "move.reads-first", "the request is a write, and reads can leave its throttled region instead";
    FullStandby = "move.full-standby", "the other region is full, throttled or no better";
    Burst = "move.burst", "the excess demand is a burst that can wait in a queue";
    Autoscaled = "move.autoscaled", "the region can grow beyond its present capacity";
    KindOneAgent = "kind.one-agent", "the URL or method fails at only one agent";
    KindOneClient = "kind.one-client", "the URL or method fails for only one client";
    KindOneEndpoint = "kind.one-endpoint", "the URL or method fails at only one endpoint";
    KindOthersFail = "kind.others-fail", "other requests are not known to succeed";

    // These keep an endpoint in use.
    SiblingsAlike = "ejection.siblings-alike", "the other endpoints do not do clearly better";
    MayBeChance = "ejection.may-be-chance", "the difference from the other endpoints may still be chance";
    OnlyEndpoint = "ejection.only-endpoint",
        "the only endpoint responds, and no other shows that its errors are its own fault";
    SiblingFailed = "ejection.sibling-failed", "another endpoint has failed recently too";
    RareFaults = "ejection.rare-faults",
        "too small a share of the requests is affected to give up an endpoint's capacity";
    EjectionOneAgent = "ejection.one-agent", "most faults were seen by one agent, and too few by the others";
    EjectionOneClient = "ejection.one-client", "most faults belong to a few clients with session affinity, who would take them along";

    LoopbackAddress = "ejection.loopback", "a loopback address is a different server on each machine";
    MaxEjection = "ejection.max-ejection", "`ejection.max_ejection` is reached";
    Needed = "ejection.needed", "the other endpoints could not take the load";

    // These end an ejection sooner.
    EjectionNoEffect = "ejection.no-effect", "clients are worse off without the endpoint";
    Restarting = "ejection.restarting",
        "the endpoint served nothing and may only be restarting, so trials begin early";
    CheckPassed = "ejection.check-passed", "the endpoint has passed a health check";
    Untested = "ejection.untested", "no agent has been able to test the endpoint";

    ColdEndpoint = "balance.cold", "a new endpoint is slow only until it has had some traffic";
    Relief = "balance.relief", "the other endpoint is far busier, and cannot take the load";
    LastEndpoints = "balance.last-endpoints", "no other endpoint is left";

    RetryBudget = "retry.budget", "the retry budget is used up";
    BrokenTwice = "retry.broken-twice", "the request has broken two connections, and may crash endpoints";
    KeepsRejecting = "retry.keeps-rejecting", "the other endpoint or region keeps rejecting requests";
    StaysUnderLimit = "retry.under-limit",
        "the backend has a limit, so the hanging request is probably queued";
}
