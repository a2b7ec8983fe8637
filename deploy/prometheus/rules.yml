# Recording and alerting rules for one fleet. Alerts with severity `critical` mean that clients are affected now, and
# should page someone. Alerts with severity `warning` can wait until the next working day.
# Prometheus serves the runbook itself, also while Rampmeter is down: copy consoles/ to its --web.console.templates.
# If a target has a label that a metric has too, such as `region` or `service`, Prometheus renames the metric's label to
# `exported_NAME`, unless the job sets `honor_labels`. The rules use `label_replace` to work in both cases.
# Tested by `promtool test rules tests.yml`.
groups:
  - name: rampmeter-requests
    rules:
      - record: service_fate:rampmeter_requests:rate2m
        expr: |
          sum by (service, fate) (
            label_replace(rate(rampmeter_agent_service_requests_total[2m]), "service", "$1", "exported_service", "(.+)"))
      - record: service:rampmeter_requests:rate2m
        expr: sum by (service) (service_fate:rampmeter_requests:rate2m{fate=~"succeeded|failed|refused|abandoned"})
      # Requests that failed, were rejected or were abandoned by clients. A drill's failures are intentional, so they are subtracted.
      - record: service:rampmeter_requests_bad:rate2m
        expr: |
          sum by (service) (service_fate:rampmeter_requests:rate2m{fate=~"failed|refused|abandoned"})
            - sum by (service) (service_fate:rampmeter_requests:rate2m{fate="drilled"})
      - record: service:rampmeter_requests_bad:ratio_rate2m
        expr: service:rampmeter_requests_bad:rate2m / (service:rampmeter_requests:rate2m > 0)
      # The value is 1 while a backend is OPEN or HALF_OPEN, or while an override blocks all of its requests.
      - record: backend:rampmeter_out:bool
        expr: |
          max by (service, backend_name) (
            max by (service, backend_name, state) (
              label_replace(rampmeter_control_backend_state{state="CLOSED"}, "service", "$1", "exported_service", "(.+)")) == bool 0
            or max by (service, backend_name) (
              label_replace(rampmeter_control_backend_admission, "service", "$1", "exported_service", "(.+)")) == bool 0)
      # Alert summaries start with an outage's duration, latest cause and counts, which the next two rules record.
      - record: backend:rampmeter_outage:seconds
        expr: |
          topk by (backend_name) (1, max by (service, backend_name, cause) (
            round(time() - label_replace(rampmeter_control_outage_start_seconds, "service", "$1", "exported_service", "(.+)"))))
      - record: backend:rampmeter_outage:count
        expr: |
          max by (backend_name, what) (
            label_replace(rampmeter_control_outage_requests, "what", "requests $1", "fate", "(.*)")
              or label_replace(rampmeter_control_outage_failed_trials, "what", "trials failed", "", ""))

      # Records one owner for each service. While no control plane responds, the last known owners are kept, because alerts
      # on the agents' metrics still need them.
      - record: service:rampmeter_owner:info
        expr: |
          topk by (service) (1, group by (service, owner) (label_replace(
              label_replace(rampmeter_control_service_owner, "service", "$1", "exported_service", "(.+)"),
              "owner", "$1", "exported_owner", "(.+)")))
            or on (service) (service:rampmeter_owner:info unless on () rampmeter_control_agents)

      - record: region:rampmeter_outage:seconds
        expr: |
          max by (region) (
            round(time() - label_replace(rampmeter_control_region_outage_start_seconds, "region", "$1", "exported_region", "(.+)")))
      - record: region:rampmeter_outage:services
        expr: max by (region, fate) (label_replace(rampmeter_control_region_outage_services, "region", "$1", "exported_region", "(.+)"))

      - record: backend:rampmeter_endpoints_reported:avg30s
        expr: |
          max by (service, region) (label_replace(label_replace(
            avg_over_time(rampmeter_control_backend_endpoints_needed[30s]) or rampmeter_control_backend_endpoints_needed,
            "service", "$1", "backend_name", "(.+)/.+"), "region", "$1", "backend_name", ".+/(.+)"))
      # Disconnected agents that the control planes do not miss, for example after a restart with an empty store.
      - record: fleet:rampmeter_agents_uncounted:count
        expr: count(rampmeter_agent_stream_up == 0) - (max(rampmeter_control_agents_missing) or 0 * max(rampmeter_control_agents)) > 0
      # The examples in deploy/autoscaling/ scale by this value. It cannot fall while agents are uncounted, and is then absent
      # if there is no earlier value.
      - record: backend:rampmeter_endpoints_needed:avg30s
        expr: |
          (backend:rampmeter_endpoints_reported:avg30s unless on () fleet:rampmeter_agents_uncounted:count)
            or backend:rampmeter_endpoints_reported:avg30s > backend:rampmeter_endpoints_needed:avg30s
            or backend:rampmeter_endpoints_needed:avg30s and backend:rampmeter_endpoints_reported:avg30s

      - record: service:rampmeter_plan_proposed:bool
        expr: max by (service) (label_replace(rampmeter_control_plan_proposed, "service", "$1", "exported_service", "(.+)"))

      # The number of services in a region's outage whose clients are affected.
      - record: region:rampmeter_outage:affected
        expr: sum by (region) (region:rampmeter_outage:services{fate!="moved"}) or 0 * region:rampmeter_outage:seconds

      - alert: RampmeterRegionDown
        # The page starts if clients are affected now and were for most of the last minute, and it survives pauses of 45 s.
        # No warning follows a page, because breakers can stay open for minutes after the region has recovered.
        # The rule has no `for`, because every change of severity would restart that timer.
        expr: |
          (
            region:rampmeter_outage:affected > 0 and quantile_over_time(0.5, region:rampmeter_outage:affected[1m]) > 0
            or max_over_time(region:rampmeter_outage:affected[45s]) > 0
              and on (region) ALERTS{alertname="RampmeterRegionDown", severity="critical"}
            or 0 * region:rampmeter_outage:affected
              unless on (region) last_over_time(ALERTS{alertname="RampmeterRegionDown", severity="critical"}[10m])
          ) and region:rampmeter_outage:seconds >= 60
        labels: {severity: "{{ if $value }}critical{{ else }}warning{{ end }}", down_region: "{{ $labels.region }}"}
        annotations:
          summary: >-
            {{ $labels.region }} has been down for
            {{ printf "region:rampmeter_outage:seconds{region='%s'}" $labels.region | query | first | value | humanizeDuration }}.
            Services{{ range $n, $one := printf "region:rampmeter_outage:services{region='%s'} > 0" $labels.region | query | sortByLabel "fate" -}}
            {{ if $n }},{{ else }}:{{ end }} {{ .Value }}
            {{ .Labels.fate | reReplaceAll "nowhere" "with nowhere to go" | reReplaceAll "stays" "still there" | reReplaceAll "needs_" "waiting for " }}{{ end }}
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#region-down"

      - record: service_region:rampmeter_backend:info
        expr: group by (service, region) (label_replace(backend:rampmeter_out:bool, "region", "$1", "backend_name", ".+/(.+)"))
      # The services that have served their clients well at some time during a region's outage. A later failure may have
      # another cause, so it pages the service's owner.
      - record: service_region:rampmeter_outage_absorbed:info
        expr: |
          service_region:rampmeter_outage_absorbed:info and on (region) region:rampmeter_outage:seconds
            or service_region:rampmeter_backend:info and on (region) region:rampmeter_outage:seconds >= 180
              and on (service) service:rampmeter_requests_bad:ratio_rate2m <= 0.05
              unless on (service) service_fate:rampmeter_requests:rate2m{fate="refused"} > 0.1
      # The services whose clients a paging regional outage affects. Older control planes do not name them, so a service also
      # counts if all of its backends are out. Their alerts name the region in `down_region`, by which alertmanager.yml
      # inhibits them. This rule must come after RampmeterRegionDown and before those alerts.
      - record: service_region:rampmeter_region_pages:info
        expr: |
          (
            group by (service, region) (label_replace(label_replace(
              max_over_time(rampmeter_control_region_outage_affects[2m]) == 1,
              "service", "$1", "exported_service", "(.+)"), "region", "$1", "exported_region", "(.+)"))
            or service_region:rampmeter_backend:info
              and on (service) min by (service) (max_over_time(backend:rampmeter_out:bool[2m])) == 1
          ) and on (region) ALERTS{alertname="RampmeterRegionDown", alertstate="firing", severity="critical"}
            unless service_region:rampmeter_outage_absorbed:info
            unless on (service) ALERTS{alertname="RampmeterRequestsFail", alertstate="firing", down_region="none"}
      # The value is 1 while one of the service's backends or regions is down.
      - record: service:rampmeter_out:bool
        expr: max by (service) (backend:rampmeter_out:bool or (service_region:rampmeter_backend:info and on (region) region:rampmeter_outage:seconds))
      - record: service_fate:rampmeter_requests:irate
        expr: |
          sum by (service, fate) (label_replace(
            irate(rampmeter_agent_service_requests_total{fate=~"succeeded|failed|refused|abandoned"}[2m]), "service", "$1", "exported_service", "(.+)"))
      # The services whose latest requests were served, after an outage that has ended or that failover has absorbed. Their
      # two-minute rates still include the outage, which must not start a page. A service that keeps going down is excluded.
      - record: service:rampmeter_recovered:info
        expr: |
          (
            max_over_time(service:rampmeter_out:bool[4m]) == 1 and service:rampmeter_out:bool == 0
            or group by (service) (service_region:rampmeter_backend:info and on (region) region:rampmeter_outage:affected == 0)
          ) and resets(service:rampmeter_out:bool[10m]) <= 2
            unless sum by (service) (service_fate:rampmeter_requests:irate{fate!="succeeded"})
              > 0.05 * sum by (service) (service_fate:rampmeter_requests:irate)

      - record: service:rampmeter_requests_bad:ratio_irate
        expr: |
          sum by (service) (service_fate:rampmeter_requests:irate{fate!="succeeded"})
            / (sum by (service) (service_fate:rampmeter_requests:irate) > 0)
      # The services whose two-minute rates are bad, although their requests have been served for 45 s.
      - record: service:rampmeter_past:info
        expr: |
          max_over_time(service:rampmeter_requests_bad:ratio_irate[45s]) <= 0.05
            and service:rampmeter_requests_bad:ratio_rate2m > 0.05

      - record: service_priority_fate:rampmeter_requests:rate2m
        expr: |
          sum by (service, priority, fate) (
            label_replace(rate(rampmeter_agent_priority_requests_total[2m]), "service", "$1", "exported_service", "(.+)"))
      - record: service:rampmeter_critical_bad:rate2m
        expr: sum by (service) (service_priority_fate:rampmeter_requests:rate2m{priority="CRITICAL", fate!="succeeded"})
      - record: service:rampmeter_critical_bad:ratio_rate2m
        expr: |
          service:rampmeter_critical_bad:rate2m
            / (sum by (service) (service_priority_fate:rampmeter_requests:rate2m{priority="CRITICAL"}) > 0)
      # The services at which backpressure does its job: CRITICAL requests are served, and the others are rejected rather than
      # failed. Envoy and HAProxy do not count by priority, so they must have little of the traffic.
      - record: service:rampmeter_critical_served:info
        expr: |
          service:rampmeter_critical_bad:ratio_rate2m <= 0.05
            and sum by (service) (service_priority_fate:rampmeter_requests:rate2m) > 0.95 * service:rampmeter_requests:rate2m
            unless sum by (service) (service_fate:rampmeter_requests:rate2m{fate=~"failed|abandoned"})
              > 0.05 * service:rampmeter_requests:rate2m

      - alert: RampmeterRequestsFail
        # The second condition excludes services with very little traffic. An alert that already fires survives a pause.
        expr: |
          service:rampmeter_requests_bad:ratio_rate2m > 0.05 and service:rampmeter_requests_bad:rate2m > 0.1
            unless on (service) service:rampmeter_recovered:info
            unless on (service) service:rampmeter_critical_served:info
            unless on (service) (
              service:rampmeter_past:info unless on (service) ALERTS{alertname="RampmeterRequestsFail", alertstate="firing"})
        for: 2m
        labels:
          severity: critical
          owner: &owner '{{ range printf "service:rampmeter_owner:info{service=%q}" $labels.service | query }}{{ .Labels.owner }}{{ else }}none{{ end }}'
          down_region: &down_region >-
            {{ with printf "service_region:rampmeter_region_pages:info{service=%q}" $labels.service | query -}}
            {{ . | sortByLabel "region" | first | label "region" }}{{ else }}none{{ end }}
        annotations:
          summary: >-
            {{ range printf "backend:rampmeter_outage:seconds{service='%s'}" $labels.service | query -}}
            {{ .Labels.backend_name }} has had an outage for {{ .Value | humanizeDuration }}: {{ .Labels.cause }}
            {{- range printf "backend:rampmeter_outage:count{backend_name='%s'} > 0" .Labels.backend_name | query | sortByLabel "what" -}}
            ; {{ printf "%.0f" .Value }} {{ .Labels.what }}{{ end }}. {{ end -}}
            {{ $value | humanizePercentage }} of the requests to {{ $labels.service }} fail, are rejected or are abandoned by clients
            {{- range printf "service:rampmeter_critical_bad:ratio_rate2m{service=%q}" $labels.service | query -}}
            , and so do {{ .Value | humanizePercentage }} of its CRITICAL requests{{ end }}
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#requests-fail"

      - alert: RampmeterCriticalRequestsFail
        # CRITICAL requests can be too few to show in the service's total.
        expr: |
          service:rampmeter_critical_bad:ratio_rate2m > 0.05 and service:rampmeter_critical_bad:rate2m > 0.1
            and on (service) sum by (service) (label_replace(
              rate(rampmeter_agent_priority_requests_total{priority="CRITICAL", fate!="succeeded"}[1m]), "service", "$1", "exported_service", "(.+)")) > 0
            unless on (service) service:rampmeter_requests_bad:ratio_rate2m > 0.05
            unless on (service) service_fate:rampmeter_requests:rate2m{fate="drilled"} > 0
        for: 2m
        labels: {severity: critical, owner: *owner, down_region: *down_region}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the CRITICAL requests to {{ $labels.service }} fail, are rejected or are abandoned by clients'
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#requests-fail"

      - alert: RampmeterRequestsShed
        expr: |
          service:rampmeter_requests_bad:ratio_rate2m > 0.05 and service:rampmeter_requests_bad:rate2m > 0.1
            and on (service) service:rampmeter_critical_served:info
            unless on (service) service:rampmeter_past:info
        for: 2m
        labels: {severity: warning, owner: *owner, down_region: *down_region}
        annotations:
          summary: '{{ $labels.service }} is overloaded, and {{ $value | humanizePercentage }} of its requests are rejected, but its CRITICAL requests are served'
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#requests-fail"

      - alert: RampmeterRequestsLostTheirRoute
        # Requests from scanners also match no route, so the alert additionally requires a drop in the services' traffic.
        expr: |
          max(rampmeter_control_unrouted_per_second)
            > max(avg_over_time(rampmeter_control_unrouted_per_second[10m] offset 30m)) + 0.2 * sum(service:rampmeter_requests:rate2m offset 30m)
            > 1
          unless sum(service:rampmeter_requests:rate2m) > 0.8 * sum(service:rampmeter_requests:rate2m offset 30m)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: '{{ printf "%.0f" $value }} requests/s match no route and get a 404, and services receive less traffic than 30 minutes ago'
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#no-route"

      - record: service_state:rampmeter_writes:info
        expr: group by (service, state) (label_replace(rampmeter_control_write_state, "service", "$1", "exported_service", "(.+)") == 1)
      - record: service:rampmeter_writes_wait:info
        expr: group by (service) (service_state:rampmeter_writes:info{state=~"down|no_role"})

      - alert: RampmeterWritesWait
        expr: |
          service:rampmeter_writes_wait:info
            unless on (service) label_replace(rampmeter_control_drill_running, "service", "$1", "exported_service", "(.+)") == 1
        for: 1m
        labels: {severity: critical, owner: *owner, down_region: *down_region}
        annotations:
          summary: >-
            The writes of {{ $labels.service }} get 503, because its write region
            {{ if printf "service_state:rampmeter_writes:info{service=%q,state='down'}" $labels.service | query }}is down{{ else }}fails its role check{{ end }}
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#writes-wait"

      - alert: RampmeterSeveralPrimaries
        # A regional outage does not inhibit this alert, because the database can diverge.
        expr: group by (service) (service_state:rampmeter_writes:info{state="several_roles"})
        for: 15s
        labels: {severity: critical, owner: *owner}
        annotations:
          summary: "Several regions of {{ $labels.service }} say that they accept writes"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#several-primaries"

      - alert: RampmeterNoRoomElsewhere
        # Rejections come in bursts and a breaker may close briefly, so both conditions cover the last two minutes.
        # `for` is longer than that window, so that a single burst of rejections does not page anyone.
        expr: |
          max_over_time(backend:rampmeter_out:bool[2m]) == 1
            and on (service) service_fate:rampmeter_requests:rate2m{fate="refused"} > 0.1
            unless on (service) service:rampmeter_recovered:info
            unless on (service) max_over_time(service:rampmeter_writes_wait:info[2m])
        for: 150s
        labels: {severity: critical, owner: *owner, down_region: *down_region}
        annotations:
          summary: >-
            {{ range printf "backend:rampmeter_outage:seconds{backend_name='%s'}" $labels.backend_name | query -}}
            {{ .Labels.backend_name }} has had an outage for {{ .Value | humanizeDuration }}: {{ .Labels.cause }}
            {{- range printf "backend:rampmeter_outage:count{backend_name='%s'} > 0" .Labels.backend_name | query | sortByLabel "what" -}}
            ; {{ printf "%.0f" .Value }} {{ .Labels.what }}{{ end }}. {{ end -}}
            {{ $labels.backend_name }} is
            {{ if printf "backend:rampmeter_out:bool{backend_name=%q} == 1" $labels.backend_name | query }}open{{ else }}recovering{{ end }},
            and the other regions of {{ $labels.service }} lack the capacity for all of its requests
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#no-room-elsewhere"

      - alert: RampmeterPlanWaits
        expr: |
          service:rampmeter_plan_proposed:bool == 1
            and service:rampmeter_requests_bad:ratio_rate2m > 0.05 and service:rampmeter_requests_bad:rate2m > 0.1
            unless on (service) service:rampmeter_recovered:info
            unless on (service) service:rampmeter_writes_wait:info
        for: 1m
        labels: {severity: critical, owner: *owner, down_region: *down_region}
        annotations:
          summary: >-
            {{ range printf "backend:rampmeter_outage:seconds{service='%s'}" $labels.service | query -}}
            {{ .Labels.backend_name }} has had an outage for {{ .Value | humanizeDuration }}: {{ .Labels.cause }}
            {{- range printf "backend:rampmeter_outage:count{backend_name='%s'} > 0" .Labels.backend_name | query | sortByLabel "what" -}}
            ; {{ printf "%.0f" .Value }} {{ .Labels.what }}{{ end }}. {{ end -}}
            Traffic for {{ $labels.service }} will not fail over until an operator approves the new plan
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#plan-waits"

      - alert: RampmeterPlanNotApproved
        expr: service:rampmeter_plan_proposed:bool == 1
        for: 15m
        labels: {severity: warning, owner: *owner}
        annotations:
          summary: "A failover plan for {{ $labels.service }} has been waiting for approval for 15 minutes"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#plan-waits"

      - alert: RampmeterBackendOpen
        expr: backend:rampmeter_out:bool == 1
        for: 10m
        labels: {severity: warning, owner: *owner}
        annotations:
          summary: >-
            {{ range printf "backend:rampmeter_outage:seconds{backend_name='%s'}" $labels.backend_name | query -}}
            {{ .Labels.backend_name }} has had an outage for {{ .Value | humanizeDuration }}: {{ .Labels.cause }}
            {{- range printf "backend:rampmeter_outage:count{backend_name='%s'} > 0" .Labels.backend_name | query | sortByLabel "what" -}}
            ; {{ printf "%.0f" .Value }} {{ .Labels.what }}{{ end }}. {{ end -}}
            {{ $labels.backend_name }} has been open for 10 minutes
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#backend-open"

      - alert: RampmeterBackendSlow
        expr: |
          max by (service, backend_name) (
            label_replace(avg_over_time(rampmeter_control_backend_slow[1m]), "service", "$1", "exported_service", "(.+)")) > 0.5
        for: 5m
        labels: {severity: warning, owner: *owner}
        annotations:
          summary: "{{ $labels.backend_name }} has been much slower than usual for 5 minutes"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#backend-slow"

      # Every replica has the whole fleet's statistics by endpoint and route, so these rules take the maximum.
      - record: backend_state:rampmeter_endpoints:count
        expr: |
          max by (service, backend_name, state) (
            label_replace(max_over_time(rampmeter_control_backend_endpoints[1m]), "service", "$1", "exported_service", "(.+)"))
      - alert: RampmeterEndpointFailing
        # A fault of the whole backend has its own alerts.
        expr: |
          group by (service, backend_name) (backend_state:rampmeter_endpoints:count{state=~"failing|ejected|unhealthy"})
            and on (backend_name) backend_state:rampmeter_endpoints:count{state=~"active|idle|unknown"}
            unless on (backend_name) backend:rampmeter_out:bool == 1
        for: 10m
        labels: {severity: warning, owner: *owner}
        annotations:
          summary: >-
            {{ $labels.backend_name }} has had bad endpoints for 10 minutes
            {{- range $n, $one := printf "group by (address, state) (rampmeter_control_endpoint_state{backend_name=%q,state=~'failing|ejected|unhealthy'})" $labels.backend_name | query | sortByLabel "address" -}}
            {{ if lt $n 5 }}{{ if $n }},{{ else }}:{{ end }} {{ .Labels.address }} is {{ .Labels.state }}{{ end }}{{ end }}
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#endpoint-failing"

      - record: route_code:rampmeter_requests:rate5m
        expr: |
          max by (service, route, method, code) (
            label_replace(rate(rampmeter_control_route_requests_total[5m]), "service", "$1", "exported_service", "(.+)"))
      - record: route:rampmeter_requests:rate5m
        expr: sum by (service, route, method) (route_code:rampmeter_requests:rate5m) > 0
      - record: route:rampmeter_failures:ratio_rate5m
        expr: |
          max by (service, route, method) (
            label_replace(rate(rampmeter_control_route_failures_total[5m]), "service", "$1", "exported_service", "(.+)"))
            / route:rampmeter_requests:rate5m
      - record: route:rampmeter_4xx:ratio_rate5m
        expr: |
          sum by (service, route, method) (route_code:rampmeter_requests:rate5m{code=~"4.."}) / route:rampmeter_requests:rate5m
            or 0 * route:rampmeter_requests:rate5m
      # Some routes always get many 4xx responses, so only a rise counts.
      - record: route:rampmeter_failing:ratio_rate5m
        expr: |
          (
            route:rampmeter_failures:ratio_rate5m > 0.5
            or route:rampmeter_4xx:ratio_rate5m > 0.5 + avg_over_time(route:rampmeter_4xx:ratio_rate5m[10m] offset 1h)
          ) and route:rampmeter_requests:rate5m > 0.03
      - alert: RampmeterRouteFailing
        expr: |
          group by (service) (route:rampmeter_failing:ratio_rate5m)
            unless on (service) (service:rampmeter_requests_bad:ratio_rate2m > 0.05 and service:rampmeter_requests_bad:rate2m > 0.1)
        for: 5m
        labels: {severity: warning, owner: *owner}
        annotations:
          summary: >-
            Requests to {{ $labels.service }} fail or get 4xx responses
            {{- range $n, $one := printf "topk(3, route:rampmeter_failing:ratio_rate5m{service=%q})" $labels.service | query | sortByLabel "route" -}}
            {{ if $n }},{{ else }}:{{ end }} {{ .Value | humanizePercentage }} of {{ .Labels.method }}{{ with .Labels.route }} on the route {{ . }}{{ end }}{{ end }}
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#route-failing"

  - name: rampmeter-fleet
    rules:
      - alert: RampmeterPopWithoutAgent
        # Envoy and HAProxy agents appear only in the control planes' metrics.
        expr: |
          group by (pop) (label_replace(
              last_over_time(rampmeter_agent_info[1h])
                or (max_over_time(rampmeter_control_proxies[1h]) > 0 and on () rampmeter_control_agents),
              "pop", "$1", "exported_pop", "(.+)"))
            unless group by (pop) (
              label_replace(rampmeter_agent_info or rampmeter_control_proxies > 0, "pop", "$1", "exported_pop", "(.+)"))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No agent in POP {{ $labels.pop }} is responding"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#pop-without-agent"

      - alert: RampmeterNothingDecides
        # The last condition covers fleets of Envoys or HAProxys, whose metrics all come from the control planes.
        expr: |
          max(rampmeter_agent_stream_up) == 0 or max(rampmeter_control_store_up) == 0
            or max(last_over_time(rampmeter_control_agents[1d])) unless on () (rampmeter_control_agents or rampmeter_agent_stream_up)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The control plane or its store is unreachable, so no breaker can open or close fleet-wide"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#nothing-decides"

      - alert: RampmeterStoreUnreachable
        expr: rampmeter_control_store_up == 0 and on () max(rampmeter_control_store_up) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Control plane {{ $labels.instance }} cannot reach the store, but other replicas can"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#nothing-decides"

      - alert: RampmeterTwoStores
        expr: max(rampmeter_control_other_stores) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The control planes use two different stores"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#rescue-the-control-plane"

      - alert: RampmeterProcessDown
        # Matches any target that exported Rampmeter metrics in the last day, so that job names do not matter.
        expr: |
          up == 0 and on (job, instance)
            (last_over_time(rampmeter_agent_ready[1d]) or last_over_time(rampmeter_control_agents[1d]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The agent or control plane at {{ $labels.instance }} is not responding"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#process-down"

      - alert: RampmeterAgentCutOff
        expr: |
          (rampmeter_agent_stream_up == 0 and on () max(rampmeter_agent_stream_up) == 1)
            * on (job, instance) group_left (agent, pop) label_replace(rampmeter_agent_info, "pop", "$1", "exported_pop", "(.+)")
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Agent {{ $labels.agent }} in {{ $labels.pop }} is disconnected from the control plane and relies on its local breakers"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#agent-cut-off"

      - alert: RampmeterAgentFileRefused
        expr: |
          (rampmeter_agent_config_refused == 1 or rampmeter_agent_host_config_refused == 1)
            * on (job, instance) group_left (agent, pop) label_replace(rampmeter_agent_info, "pop", "$1", "exported_pop", "(.+)")
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Agent {{ $labels.agent }} in {{ $labels.pop }} rejected its latest fleet file, host file or certificate, and is still using the previous one"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#agent-file-refused"

      - alert: RampmeterBootstrapFileRefused
        expr: |
          (rampmeter_agent_bootstrap_config_refused == 1)
            * on (job, instance) group_left (agent, pop) label_replace(rampmeter_agent_info, "pop", "$1", "exported_pop", "(.+)")
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Agent {{ $labels.agent }} in {{ $labels.pop }} rejected its bootstrap file, so a new agent could not serve without a control plane"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#bootstrap-file-rejected"

      - alert: RampmeterDemandUnknown
        # A backend that needs at most one endpoint could not shrink anyway.
        expr: |
          count(
            max by (backend_name) (rampmeter_control_backend_demand_unknown) == 1
              unless max by (backend_name) (rampmeter_control_backend_endpoints_needed) <= 1
            or max by (backend_name) (rampmeter_control_backend_endpoints_needed) > 1
              and on () fleet:rampmeter_agents_uncounted:count)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Reports are missing, so autoscalers may not follow the demand of {{ $value }} backend(s)"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#demand-unknown"

      - alert: RampmeterAgentLacksSource
        expr: |
          (rampmeter_agent_problems > 0)
            * on (job, instance) group_left (agent, pop) label_replace(rampmeter_agent_info, "pop", "$1", "exported_pop", "(.+)")
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Agent {{ $labels.agent }} in {{ $labels.pop }} cannot read an endpoint list, token signing keys or a file that the fleet file refers to"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#agent-lacks-source"

      - alert: RampmeterSplitRolledBack
        expr: |
          max by (service, target) (
            label_replace(rampmeter_control_split_rolled_back, "service", "$1", "exported_service", "(.+)")) == 1
        labels: {severity: warning, owner: *owner}
        annotations:
          summary: "The split to {{ $labels.target }} was rolled back, and receives no traffic from {{ $labels.service }}"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#split-rolled-back"

      - alert: RampmeterRolloutTakenBack
        expr: |
          max by (rollout, owner, why) (
            label_replace(rampmeter_control_rollout_taken_back, "owner", "$1", "exported_owner", "(.+)")) == 1
        labels: {severity: warning, owner: '{{ or $labels.owner "none" }}'}
        annotations:
          summary: "Rollout {{ $labels.rollout }} was rolled back: {{ $labels.why }}"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#rollout-taken-back"

      - alert: RampmeterDecisionsLost
        expr: max(rampmeter_control_decisions_lost) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The store has lost decisions that no replica or agent could restore
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#decisions-lost"

      - alert: RampmeterFleetFileNotInForce
        expr: rampmeter_control_config_refused == 1 or rampmeter_control_config_file_differs == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The fleet file on control plane {{ $labels.instance }} was rejected, or differs from the active configuration"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#fleet-file-not-in-force"

      - alert: RampmeterCertificateNotRenewed
        # Agents and control planes renew their certificates halfway through the lifetime. This fires when a quarter is left.
        expr: |
          (rampmeter_agent_certificate_expires_seconds - time()
            < 0.25 * (rampmeter_agent_certificate_expires_seconds - rampmeter_agent_certificate_issued_seconds))
          or (rampmeter_control_certificate_expires_seconds - time()
            < 0.25 * (rampmeter_control_certificate_expires_seconds - rampmeter_control_certificate_issued_seconds))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the agent or control plane at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#certificate-not-renewed"

      - alert: RampmeterCertificateFileExpires
        # Fires in the last fifth of a certificate's lifetime, and at most 30 days before expiry. Issuers normally renew earlier.
        expr: |
          (rampmeter_agent_certificate_file_expires_seconds - time() < 30 * 86400
            < 0.2 * (rampmeter_agent_certificate_file_expires_seconds - rampmeter_agent_certificate_file_issued_seconds))
          or (rampmeter_control_certificate_file_expires_seconds - time() < 30 * 86400
            < 0.2 * (rampmeter_control_certificate_file_expires_seconds - rampmeter_control_certificate_file_issued_seconds))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate loaded from {{ $labels.file }} at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#certificate-file-expires"

      - alert: RampmeterIdentityProviderDown
        expr: rampmeter_control_oidc_provider_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Control plane {{ $labels.instance }} cannot fetch the signing keys of identity provider {{ $labels.issuer }}"
          runbook_url: "{{ $externalURL }}/consoles/rampmeter-runbook.html#identity-provider-down"
