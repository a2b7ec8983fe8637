# docs/install.md has the three commands that this chart needs around it.

# Built by the Dockerfile of this repository.
image:
  repository: rampmeter
  # Empty: the version of this chart.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Of all pods but agents with agent.kubernetes.region. Its token is not mounted, but see controlPlane.mountServiceAccountToken.
serviceAccount:
  create: true
  # Empty: the release's name, or "default" without `create`.
  name: ""
  annotations: {}

controlPlane:
  # false in clusters whose agents join a fleet that is decided elsewhere.
  enabled: true
  replicas: 2
  # Where the replicas meet. docs/operations.md has the forms for Sentinel and Redis Cluster.
  # It needs `appendonly yes` and a persistent volume: the pods have no disk that keeps revocations. For a managed Redis
  # without that setting, see "Managed Redis" in docs/operations.md.
  store: redis://redis:6379
  # With a password, leave it out above and name a Secret here that has the whole address as `store`, and
  # `sentinel-password` if sentinels have their own.
  storeSecret: ""
  # Secret with the fleet's authority: ca.pem and ca.key; or cert-manager's ca.crt, tls.crt and tls.key.
  authoritySecret: rampmeter-authority
  # For logins with service accounts' tokens: see docs/identity.md.
  mountServiceAccountToken: false
  # Where agents and people outside this cluster reach it, such as cp.example.com:7700. Empty: the Service.
  advertise: ""
  service:
    # LoadBalancer for agents outside this cluster. They need a certificate or a token.
    type: ClusterIP
    annotations: {}
  # In addition to the flags that this chart sets: see `control-plane --help`.
  extraArgs: []
  # Names of Secrets whose files these flags need, such as --store-ca=/var/run/rampmeter/secrets/NAME/ca.crt.
  secrets: []
  resources:
    requests: {cpu: 250m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}

agent:
  enabled: true
  # DaemonSet: one on each node. Deployment: as many as `replicas`; null leaves them to a HorizontalPodAutoscaler.
  # StatefulSet: the same with a volume each, so that a replaced pod serves even while the control plane is away.
  kind: Deployment
  # Of those volumes. Empty: the cluster's default.
  storageClassName: ""
  replicas: 2
  # Secret with what `rampctl join create` prints, as `join`. It decides the POP.
  joinSecret: rampmeter-join
  # In place of that, with an authority of your own: a volume that gives each pod its certificate, such as cert-manager's
  # CSI driver. `controlPlane` is https://HOST:PORT then; empty: the one of this release.
  pkiVolume: {}
  controlPlane: ""
  service:
    type: LoadBalancer
    # Of the first listener. The others have the port of their address.
    port: 80
    annotations: {}
  # For backends with `kubernetes:` in the fleet file: docs/discovery.md. With a region, agents get a service account of
  # their own that may list and watch EndpointSlices, and nothing else.
  kubernetes:
    # The region of the fleet file that this cluster is.
    region: ""
    # Those of the Services. Empty: the release's.
    namespaces: []
  # The host file: listeners with TLS, limits, access log. docs/keys.md has every key.
  host:
    listeners: [{address: "0.0.0.0:8080"}]
    # Load balancers go on sending until their health checks have failed: set drain_delay to their interval times the
    # failures that they wait for.
    limits: {drain_delay: 30s, drain_timeout: 30s}
  # More than both of those together.
  terminationGracePeriodSeconds: 75
  # Names of Secrets whose files the host file or the fleet file names: /var/run/rampmeter/secrets/NAME/tls.crt.
  secrets: []
  # In addition to the flags that this chart sets: see `gateway-agent --help`.
  extraArgs: []
  # No memory limit, as the kernel would kill an agent that keeps its own limits. One that always fits is 128Mi plus 5Mi
  # for each of host.limits.max_connections.
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}

# Adds the annotations by which many Prometheus servers find pods. If your scrape job gives targets a label `region`,
# `service`, `owner` or `pop`, set `honor_labels: true` there (`honorLabels` in a PodMonitor): see docs/metrics.md.
prometheusAnnotations: true
# false: Prometheus needs https and a token (docs/identity.md). true: every pod may read /metrics in plain text.
publicMetrics: false

# The fleet file, such as the one in docs/install.md; docs/keys.md has every key. It is in force a minute after
# `helm upgrade` at the latest. Empty: `rampctl apply` puts one into force. Helm sorts the services by name, which then
# decides between routes that tie. A `helm rollback` that replaces the pods does not bring an earlier file back: use
# `rampctl apply --revision`. Give it `rollout: {stage_time: 30s}`: a change then takes a minute longer, and is taken back
# if it hurts callers (docs/rollouts.md). `rampctl rollout` tells, as Helm does not wait for that.
fleet: {}
