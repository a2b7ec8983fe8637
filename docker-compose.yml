# Runs a complete fleet on one machine: three control planes that share a Redis with Sentinel, agents
# in three POPs, and a demo service in two regions. Agents connect to the control planes over TLS.
# Each control plane stands for one region, together with one Redis server and one sentinel.
#
#   docker compose up --build
#   curl -i localhost:8081/                                  # through POP fra1
#   open http://localhost:3000                               # dashboards; alerts are at http://localhost:9090/alerts
#   docker compose exec control-plane-a rampctl status
#   docker compose stop pay-us-east                          # break a region
#   docker compose kill redis-a                              # break the store
#   docker compose kill pay-us-east control-plane-a redis-a sentinel-1      # lose all of us-east
#
# No client address is trusted, so you need a token on the host, including for the dashboard at https://localhost:7780:
#   TOKEN=$(docker compose exec -T control-plane-a rampctl token create --name me --role admin)
#   rampctl login --control-plane https://127.0.0.1:7700 --token "$TOKEN"
#   curl -k --oauth2-bearer "$TOKEN" https://localhost:9901/state      # show the state of fra1's agent
#
# The demo service stores nothing, so deploy/fleet.yaml declares `interchangeable: true`, and all requests fail over.
# Changes to deploy/fleet.yaml apply as soon as you save it. Ports are published on loopback only.

x-rampmeter: &rampmeter
  image: rampmeter:local
  build: .
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-control-plane: &control-plane
  <<: *rampmeter
  command:
    - control-plane
    - --config=/etc/rampmeter/fleet.yaml
    - --store=redis+sentinel://sentinel-1:26379,sentinel-2:26379,sentinel-3:26379/rampmeter
    # Redis publishes no port, so only this file's containers use it.
    - --trust-store-network
    - --listen=0.0.0.0:7700
    - --http=0.0.0.0:7780
    - --pki=/var/lib/rampmeter/pki
    - --advertise=control-plane-a:7700,control-plane-b:7700,control-plane-c:7700
    - --require-tls
  environment: &local-admin
    RAMPMETER_LOCAL_PKI: /var/lib/rampmeter/pki
  volumes:
    # Mount the whole directory, because editors save by renaming, and a mounted single file would not change.
    - ./deploy:/etc/rampmeter:ro
    - authority:/var/lib/rampmeter
  depends_on: [sentinel-1, sentinel-2, sentinel-3]

x-agent: &agent
  <<: *rampmeter
  environment: &agent-environment
    RAMPMETER_LISTEN: 0.0.0.0:8080
    RAMPMETER_ADMIN: 0.0.0.0:9901
    RAMPMETER_ADMIN_REQUIRE_TLS: "true"
    RAMPMETER_STATE_DIR: /var/lib/rampmeter
  command: [gateway-agent]
  depends_on:
    join: {condition: service_completed_successfully}

x-backend: &backend
  <<: *rampmeter
  command: [rampmeter-demo, backend, --listen=0.0.0.0:8080]

x-redis: &redis
  image: redis:7-bookworm
  restart: unless-stopped

x-sentinel: &sentinel
  <<: *redis
  # Sentinel rewrites its configuration, so it needs a file of its own.
  # Sentinel monitors Redis by IP address. A host name disappears with its container, and slow DNS lookups block failover.
  # After a split vote, the sentinels wait twice the failover-timeout before they vote again.
  command:
    - sh
    - -c
    - |
      printf '%s\n' 'sentinel monitor rampmeter 172.29.77.2 6379 2' \
        'sentinel down-after-milliseconds rampmeter 2000' \
        'sentinel failover-timeout rampmeter 3000' > /data/sentinel.conf
      exec redis-sentinel /data/sentinel.conf
  depends_on: [redis-a, redis-b, redis-c]

services:
  redis-a:
    <<: *redis
    command: [redis-server, --appendonly, "yes", --maxmemory-policy, noeviction, --protected-mode, "no"]
    networks: {default: {ipv4_address: 172.29.77.2}}
    volumes: [redis-a:/data]
  redis-b:
    <<: *redis
    command: [redis-server, --appendonly, "yes", --maxmemory-policy, noeviction, --protected-mode, "no", --replicaof, 172.29.77.2, "6379"]
    networks: {default: {ipv4_address: 172.29.77.3}}
    volumes: [redis-b:/data]
  redis-c:
    <<: *redis
    command: [redis-server, --appendonly, "yes", --maxmemory-policy, noeviction, --protected-mode, "no", --replicaof, 172.29.77.2, "6379"]
    networks: {default: {ipv4_address: 172.29.77.4}}
    volumes: [redis-c:/data]
  sentinel-1: *sentinel
  sentinel-2: *sentinel
  sentinel-3: *sentinel

  control-plane-a:
    <<: *control-plane
    environment: {<<: *local-admin, RAMPMETER_REGION: us-east}
    ports: ["127.0.0.1:7700:7700", "127.0.0.1:7780:7780"]
  control-plane-b:
    <<: *control-plane
    environment: {<<: *local-admin, RAMPMETER_REGION: us-west}
    ports: ["127.0.0.1:7701:7700", "127.0.0.1:7781:7780"]
  control-plane-c:
    <<: *control-plane
    environment: {<<: *local-admin, RAMPMETER_REGION: us-central}
    ports: ["127.0.0.1:7702:7700", "127.0.0.1:7782:7780"]

  # Creates a join token for each POP, and a token for Prometheus.
  join:
    <<: *rampmeter
    restart: on-failure
    network_mode: service:control-plane-a
    command:
      - sh
      - -c
      - |
        for pop in fra1 iad1 sin1; do
          until rampctl join create --pop "$$pop" > "/join/$$pop"; do sleep 1; done
        done
        cat "$$RAMPMETER_LOCAL_PKI/ca.pem" > /scrape/ca.pem
        rampctl token create --name prometheus --role viewer --ttl 365d > /scrape/token
    environment: *local-admin
    volumes: [authority:/var/lib/rampmeter:ro, join:/join, scrape:/scrape]
    depends_on: [control-plane-a]

  agent-fra1:
    <<: *agent
    environment: {<<: *agent-environment, RAMPMETER_JOIN: /join/fra1, RAMPMETER_ID: agent-fra1}
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:9901:9901"]
    volumes: [state-fra1:/var/lib/rampmeter, join:/join:ro]
  agent-iad1:
    <<: *agent
    environment: {<<: *agent-environment, RAMPMETER_JOIN: /join/iad1, RAMPMETER_ID: agent-iad1}
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:9902:9901"]
    volumes: [state-iad1:/var/lib/rampmeter, join:/join:ro]
  agent-sin1:
    <<: *agent
    environment: {<<: *agent-environment, RAMPMETER_JOIN: /join/sin1, RAMPMETER_ID: agent-sin1}
    ports: ["127.0.0.1:8083:8080", "127.0.0.1:9903:9901"]
    volumes: [state-sin1:/var/lib/rampmeter, join:/join:ro]

  pay-us-east: *backend
  pay-us-west: *backend

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      # These two flags make the alerts' runbook links work.
      - --web.console.templates=/etc/prometheus/consoles
      - --web.external-url=http://localhost:9090
    volumes: ["./deploy/prometheus:/etc/prometheus:ro", scrape:/scrape:ro]
    depends_on:
      join: {condition: service_completed_successfully}
    ports: ["127.0.0.1:9090:9090"]
  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    environment: {GF_AUTH_ANONYMOUS_ENABLED: "true", GF_ANALYTICS_REPORTING_ENABLED: "false"}
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/dashboards:/var/lib/grafana/dashboards:ro
    ports: ["127.0.0.1:3000:3000"]
    depends_on: [prometheus]

networks:
  default:
    ipam: {config: [{subnet: 172.29.77.0/24, ip_range: 172.29.77.128/25, gateway: 172.29.77.1}]}

volumes:
  authority:
  join:
  redis-a:
  redis-b:
  redis-c:
  scrape:
  state-fra1:
  state-iad1:
  state-sin1:
