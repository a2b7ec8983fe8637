//! Lists the exceptions. `rampctl explain` prints a description after the word "because".

rules! {
    /// A rule that suppresses or ends a [`Mechanism`](super::Mechanism).
    Exception, "This rule applies if ";

    // These keep a breaker closed.
    OneUrl = "breaker.one-url", "only one URL or path prefix is affected";
    OneClient = "breaker.one-client", "only one client is affected";
    OneEndpoint = "breaker.one-endpoint", "only one endpoint is affected";
    OneAgent = "breaker.one-agent", "only one agent sees the fault, so its own network may be the cause";
    Quorum = "breaker.quorum", "too few POPs confirm the fault (breaker.quorum)";
    WorstSource = "breaker.worst-source",
        "the evidence is too weak without the agent or POP that has the most failures";
    Coverage = "breaker.coverage", "too few agents are reporting (breaker.min_coverage)";
    Unreported = "breaker.unreported", "agents may not have reported their successful requests yet";
    MissingPops = "breaker.missing-pops",
        "the traffic has only just begun, and some POPs have not reported yet";
    NewFault = "breaker.new-fault", "the fault is too new to tell whether one POP or all are affected";
    StillServes = "breaker.still-serves", "the backend rejects requests, but may still serve some";
    FullQueue = "breaker.full-queue", "the rejections come from a full queue, so the backend is overloaded and not down";
    ExcessErrors = "breaker.excess-errors",
        "the errors come with a traffic spike, and the backend still serves as many requests as before";
    ServesAgain = "breaker.serves-again", "the latest requests have succeeded";
    OldTimeouts = "breaker.old-timeouts", "the timeouts are left over from a fault that has ended";
    NoStandby = "breaker.no-standby",
        "no other region could take all of its traffic, so it opens only if nearly all requests fail";
    NoFasterRegion = "breaker.no-faster-region",
        "no other region would be faster and have room for the traffic";
    Spike = "breaker.spike",
        "the slowness comes with a traffic spike, which would overload the next region too";
    Pause = "breaker.pause", "the slowness has lasted no longer than a pause, such as a garbage collection";
    QuickAgain = "breaker.quick-again", "the latest responses were quick again";
    CatchingUp = "breaker.catching-up", "the backend is working off a backlog";
    SlowAtOnePop = "breaker.slow-at-one-pop",
        "only some POPs find the backend slow, and their agents avoid it by themselves";
    KeepsWrites = "breaker.keeps-writes",
        "the backend may only be slow, and opening would send its writes to another region (failover.interchangeable)";
    AcceptsRequests = "breaker.accepts-requests",
        "no other region could take all of its traffic, and the backend is still working on many requests";
    Resuming = "breaker.resuming",
        "no other region could take all of its traffic, and the backend seems to be resuming after a stall";
    Bursts = "breaker.bursts",
        "no other region could take all of its traffic, and the backend serves between its failures";
    OtherPopsFail = "breaker.other-pops-fail",
        "no other region could take all of its traffic, and other POPs see failures too";
    LocalRejections = "breaker.local-rejections",
        "the rejections at one POP or agent may be aimed at a single client";
    JustRecovered = "breaker.just-recovered",
        "no other region could take all of its traffic, and the backend has only just recovered";
    FleetDecides = "breaker.fleet-decides",
        "no other region could take all of its traffic, and the control plane has more evidence than one agent";
    FailingCallee = "breaker.failing-callee",
        "the errors come from a service that the backend calls, which has its own breaker";
    Maintenance = "breaker.maintenance",
        "no other region could take all of its traffic, and the backend's own 503 with Retry-After is more useful to clients";
    JustClosed = "breaker.just-closed", "it closed only a moment ago";
    BlastRadius = "breaker.blast-radius", "so many breakers have just opened that the telemetry may be wrong";

    // These close a breaker sooner.
    ShortStall = "breaker.short-stall", "the backend may only have stalled, so trials begin early";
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
    ThrottleNoEffect = "throttle.no-effect", "less traffic has not reduced the rejections";
    ThrottleLosesThroughput = "throttle.loses-throughput", "the backend serves much less under the throttle";
    ThrottleCalm = "throttle.calm", "the backend has stopped rejecting requests under a very low throttle";
    ThrottleSpikeOver = "throttle.spike-over", "the traffic spike is over";
    ThrottleFailingCallee = "throttle.failing-callee",
        "the errors come from a service that the backend calls";
    ThrottleFullQueue = "throttle.full-queue",
        "the backend has errors and a queue, for which it gets a limit instead";
    ThrottledForQueue = "throttle.for-queue", "the backend is already throttled for its queue";
    ThrottleNoQueue = "throttle.no-queue", "later requests overtake the slow ones, so there is no queue";
    ThrottleStillSlow = "throttle.still-slow", "the throttle has lowered the throughput but not the latency";
    ReplacedByLimit = "throttle.replaced-by-limit", "a concurrency limit already does the throttle's job";
    ProxyKeepsSending = "throttle.proxy-keeps-sending",
        "the backend is not known to be down, so Envoy and HAProxy reject nothing";

    YoungBaseline = "limit.young-baseline",
        "the backend's normal latency has been known for only a few seconds";
    LongPolls = "limit.long-polls", "the request is a long poll";
    SilentPolls = "limit.silent-polls",
        "clients keep waiting for a silent backend, so their requests may be long polls";
    LongRunning = "limit.long-running", "the supposed queue consists of long-running requests";
    SteadyBacklog = "limit.steady-backlog", "the backlog neither grows nor loses clients";
    UnprovenQueue = "limit.unproven-queue", "no test has shown yet that the slow backend is full";
    Probes = "limit.probes", "a few requests must find out whether the backend has recovered";
    LimitedCallee = "limit.limited-callee", "the backend only waits for a service that has its own limit";
    Starving = "queue.starving", "a request has waited long behind lighter ones";

    WritesStay = "move.writes-stay", "the request is a write, and its region may still serve it";
    FullStandby = "move.full-standby", "the other region is full, throttled or no better";
    Burst = "move.burst", "the excess demand is a burst that can wait in a queue";
    Autoscaled = "move.autoscaled", "the region can grow beyond its present capacity";
    SlowWithoutStandby = "move.no-standby", "no other region could take the slow region's traffic";
    SlowButOpen = "move.local-breaker", "the slow region's local breaker is open, and needs trial requests";
    SlowInSpike = "move.spike", "the region is slow because of a traffic spike";
    SlowAndThrottled = "move.throttled", "a throttle already moves the slow region's excess";
    RegionQuickAgain = "move.quick-again", "the region that was slow is quick again";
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
    SiblingFailsMore = "ejection.sibling-fails-more",
        "a slow response is better than the errors of the other endpoints";
    RareFaults = "ejection.rare-faults",
        "too small a share of the requests is affected to give up an endpoint's capacity";
    Recovered = "ejection.recovered", "the latest requests have succeeded";
    RateLimitedClients = "ejection.rate-limited-clients",
        "only a few clients with session affinity are rejected, which may be their own rate limit";
    EjectionOneAgent = "ejection.one-agent", "most faults were seen by one agent, and too few by the others";
    EjectionOneClient = "ejection.one-client", "most faults belong to one client, and too few to the others";
    EjectionOneUrl = "ejection.one-url", "most faults belong to one URL, and too few to the others";
    LoopbackAddress = "ejection.loopback", "a loopback address is a different server on each machine";
    MaxEjection = "ejection.max-ejection", "`ejection.max_ejection` is reached";
    Needed = "ejection.needed", "the other endpoints could not take the load";

    // These end an ejection sooner.
    SiblingsLose = "ejection.siblings-lose", "the other endpoints now lose nearly as many requests";
    SiblingsQueue = "ejection.siblings-queue", "the other endpoints have become slow under the extra load";
    Restarting = "ejection.restarting",
        "the endpoint served nothing and may only be restarting, so trials begin early";
    CheckPassed = "ejection.check-passed", "the endpoint has passed a health check";
    NeedsWarming = "ejection.needs-warming", "the endpoint may be slow only because it gets no traffic";
    Untested = "ejection.untested", "no agent has been able to test the endpoint";

    ColdEndpoint = "balance.cold", "a new endpoint is slow only until it has had some traffic";
    StaleLatency = "balance.stale-latency", "the faster endpoint is failing, so its latency is out of date";
    OnlyLate = "balance.only-late", "an endpoint that responds late is better than one that fails";
    Relief = "balance.relief", "the other endpoint is far busier, and cannot take the load";
    StandIns = "balance.stand-ins", "the healthy endpoints are full, and an unhealthy one may serve";
    LastEndpoints = "balance.last-endpoints", "no other endpoint is left";

    RetryBudget = "retry.budget", "the retry budget is used up";
    BrokenTwice = "retry.broken-twice", "the request has broken two connections, and may crash endpoints";
    KeepsRejecting = "retry.keeps-rejecting", "the other endpoint or region keeps rejecting requests";
    StaysUnderLimit = "retry.under-limit",
        "the backend has a limit, so the hanging request is probably queued";
    TrialStays = "retry.trial-stays", "the hanging request is a trial of its region";
}
