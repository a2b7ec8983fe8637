# See docs/guides/install.md for the commands that you need to run alongside this chart.

# The image is built from this repository's Dockerfile.
image:
  repository: rampmeter
  # If empty, the chart's appVersion is used.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The service account of all pods, except that agents get their own if agent.kubernetes.region is set. The account's
# token is not mounted, unless you set controlPlane.mountServiceAccountToken.
serviceAccount:
  create: true
  # If empty, the release name is used, or "default" if `create` is false.
  name: ""
  annotations: {}

controlPlane:
  # Set to false if this cluster's agents connect to a control plane that runs elsewhere.
  enabled: true
  replicas: 2
  # This cluster's region, as the fleet file names it. To survive the loss of a region, install the chart in three regions
  # with the same `store`, CA and `advertise`. See "Several regions" in docs/guides/install.md.
  region: ""
  # The Secret with the URL of the Redis that the replicas share, such as rediss://:PASSWORD@redis:6379, under the key
  # `store`. It may also have the key `sentinel-password`. If this and `store` are empty, rampmeter-store is used.
  # Redis needs `appendonly yes` and a persistent volume, because the pods have no disk on which to keep revocations.
  # docs/guides/redis.md covers Sentinel, Redis Cluster and managed Redis.
  storeSecret: ""
  # The URL itself, if it has no password.
  store: ""
  # Set to true to allow a Redis without TLS or a password. Every pod that can reach it can then read the fleet's secrets.
  trustStoreNetwork: false
  # The Secret with the fleet's CA: either ca.pem and ca.key, or cert-manager's ca.crt, tls.crt and tls.key.
  authoritySecret: rampmeter-authority
  # Set to true to allow logins with Kubernetes service account tokens. See docs/guides/identity.md.
  mountServiceAccountToken: false
  # The address at which agents and operators outside this cluster reach the control plane, such as cp.example.com:7700.
  # List the addresses of all regions, separated by commas. If empty, the Service's address is used.
  advertise: ""
  service:
    # Use LoadBalancer if agents outside this cluster connect. Those agents need a certificate or a token.
    type: ClusterIP
    annotations: {}
  # Flags to add to those that this chart sets. See `control-plane --help`.
  extraArgs: []
  # The names of Secrets to mount for extraArgs to refer to, as in --store-ca=/var/run/rampmeter/secrets/NAME/ca.crt.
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
  # StatefulSet runs `replicas` agents, each with a volume, so that a replaced pod serves with the latest configuration
  # while the control plane is unreachable. With Deployment or DaemonSet, such a pod stays unready. Set `replicas` to null
  # for a HorizontalPodAutoscaler. If empty, this is StatefulSet, unless the release already has a Deployment.
  kind: ""
  # The storage class of the StatefulSet's volumes. If empty, the cluster's default is used.
  storageClassName: ""
  replicas: 2
  # The Secret that has the output of `rampctl join create` under the key `join`. The join token determines the POP.
  joinSecret: rampmeter-join
  # If you run your own CA, use this instead of joinSecret: a volume that gives each pod its certificate, such as
  # cert-manager's CSI driver. Then set `controlPlane` to https://HOST:PORT, or leave it empty for this release's own.
  pkiVolume: {}
  controlPlane: ""
  service:
    type: LoadBalancer
    # The Service port of the first listener. Other listeners are exposed on the port in their address.
    port: 80
    annotations: {}
  # Endpoint discovery for backends that have `kubernetes:` in the fleet file; see docs/guides/discovery.md. If `region` is set,
  # agents get their own service account, which may only list and watch EndpointSlices.
  kubernetes:
    # The name that the fleet file uses for this cluster's region.
    region: ""
    # The namespaces of the backends' Services. If empty, the release's namespace is used.
    namespaces: []
  # The agents' host file, which configures listeners, TLS, limits and the access log. docs/reference/keys.md lists every key.
  host:
    listeners: [{address: "0.0.0.0:8080"}]
    # Load balancers keep sending requests until their health checks fail. Set drain_delay to the health check interval
    # multiplied by the failure threshold.
    limits: {drain_delay: 30s, drain_timeout: 30s}
  # This must be longer than drain_delay plus drain_timeout.
  terminationGracePeriodSeconds: 75
  # The names of Secrets to mount for the host file or fleet file to refer to, as in /var/run/rampmeter/secrets/NAME/tls.crt.
  secrets: []
  # Flags to add to those that this chart sets. See `gateway-agent --help`.
  extraArgs: []
  # There is no default memory limit, because the kernel could kill an agent that is still within its own limits. A limit
  # that is always sufficient is 128Mi plus 5Mi for each connection allowed by host.limits.max_connections.
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}

# Adds the annotations by which many Prometheus servers find pods. If your scrape job gives targets a label `region`,
# `service`, `owner` or `pop`, set `honor_labels: true` there (`honorLabels` in a PodMonitor): see docs/reference/metrics.md.
prometheusAnnotations: true
# If false, Prometheus needs HTTPS and a token (see docs/guides/identity.md). If true, any pod can read /metrics over plain HTTP.
publicMetrics: false

# The fleet file. docs/guides/install.md has an example, and docs/reference/keys.md lists every key. A change becomes active within a
# minute of `helm upgrade`. If this is empty, use `rampctl apply` to configure the fleet.
#
# A service's writes stay in one region until you move them with `rampctl primary`. If every region accepts writes to the
# same data, give the service `failover: {interchangeable: true}`, so that all requests fail over by themselves.
#
# Helm sorts the services by name, so that order decides between routes that match equally well. A `helm rollback` that
# replaces the pods does not restore an earlier fleet file; use `rampctl apply --revision` for that.
#
# We recommend adding `rollout: {stage_time: 30s}`. A change then takes a minute longer, and is rolled back if it harms
# clients (see docs/guides/rollouts.md). Helm does not wait for the rollout, so check the result with `rampctl rollout`.
fleet: {}
