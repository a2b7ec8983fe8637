# Run with `promtool test rules tests.yml`.
rule_files: [rules.yml]
evaluation_interval: 15s
tests:
  - name: ordinary traffic, a drill, a short outage that another region absorbs, and a restarted agent raise no alert
    interval: 15s
    input_series:
      # 100 requests/s. Of these, 1 fails for real, and 20 fail because of a drill.
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded",instance="a"}', values: "0+1185x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="failed",instance="a"}', values: "0+315x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0+300x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused",instance="a"}', values: "0x80"}
      # A low-traffic service, where half of the requests fail.
      - {series: 'rampmeter_agent_service_requests_total{service="rare",fate="succeeded",instance="a"}', values: "0+1x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="rare",fate="failed",instance="a"}', values: "0+1x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="rare",fate="refused",instance="a"}', values: "0x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="rare",fate="drilled",instance="a"}', values: "0x80"}
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/us-east",state="CLOSED",instance="c"}', values: "1x10 0x20 1x50"}
      - {series: 'rampmeter_control_plan_shed_per_second{service="pay",instance="c"}', values: "0x80"}
      - {series: 'rampmeter_control_plan_proposed{service="pay",instance="c"}', values: "0x80"}
      - {series: 'rampmeter_control_store_up{job="c",instance="c"}', values: "1x80"}
      - {series: 'rampmeter_control_agents{job="c",instance="c"}', values: "2x80"}
      - {series: 'rampmeter_control_config_refused{job="c",instance="c"}', values: "0x80"}
      - {series: 'rampmeter_control_config_file_differs{job="c",instance="c"}', values: "0x80"}
      - {series: 'rampmeter_agent_info{agent="a",pop="fra1",job="a",instance="a"}', values: "1x30 stale stale 1x48"}
      - {series: 'rampmeter_agent_ready{job="a",instance="a"}', values: "1x30 stale stale 1x48"}
      - {series: 'rampmeter_agent_stream_up{job="a",instance="a"}', values: "1x30 stale stale 1x48"}
      - {series: 'rampmeter_agent_config_refused{job="a",instance="a"}', values: "0x80"}
      - {series: 'rampmeter_agent_host_config_refused{job="a",instance="a"}', values: "0x80"}
      - {series: 'up{job="a",instance="a"}', values: "1x30 0 0 1x48"}
      # An unrelated target that is down.
      - {series: 'up{job="mail",instance="m"}', values: "0x80"}
    promql_expr_test:
      - expr: service:rampmeter_requests_bad:ratio_rate2m{service="pay"}
        eval_time: 10m
        exp_samples: [{labels: 'service:rampmeter_requests_bad:ratio_rate2m{service="pay"}', value: 0.01}]
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 7m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 8m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: []}

  - name: requests fail, and then recover
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded",instance="a"}', values: "0+90x40 3600+100x40"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="failed",instance="a"}', values: "0+4x40 160x40"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused",instance="a"}', values: "0+6x40 240x40"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0x80"}
    alert_rule_test:
      - {alertname: RampmeterRequestsFail, eval_time: 1m, exp_alerts: []}
      - alertname: RampmeterRequestsFail
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, service: pay, owner: none, down_region: none}
            exp_annotations:
              summary: 10% of the requests to pay fail, are rejected or are abandoned by clients
              runbook_url: /consoles/rampmeter-runbook.html#requests-fail
      - {alertname: RampmeterRequestsFail, eval_time: 14m, exp_alerts: []}

  - name: an overload in which CRITICAL requests are served
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="CRITICAL",fate="succeeded",instance="a"}', values: "0+30x30"}
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="CRITICAL",fate="refused",instance="a"}', values: "0+0x30"}
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="LOW",fate="succeeded",instance="a"}', values: "0+30x30"}
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="LOW",fate="refused",instance="a"}', values: "0+60x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded",instance="a"}', values: "0+60x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused",instance="a"}', values: "0+60x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0+0x30"}
    alert_rule_test:
      - {alertname: RampmeterRequestsFail, eval_time: 5m, exp_alerts: []}
      - {alertname: RampmeterCriticalRequestsFail, eval_time: 5m, exp_alerts: []}
      - alertname: RampmeterRequestsShed
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, service: pay, owner: none, down_region: none}
            exp_annotations:
              summary: pay is overloaded, and 50% of its requests are rejected, but its CRITICAL requests are served
              runbook_url: /consoles/rampmeter-runbook.html#requests-fail

  - name: an overload in which CRITICAL requests are lost too
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="CRITICAL",fate="succeeded",instance="a"}', values: "0+60x30"}
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="CRITICAL",fate="refused",instance="a"}', values: "0+15x30"}
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="LOW",fate="refused",instance="a"}', values: "0+45x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded",instance="a"}', values: "0+60x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused",instance="a"}', values: "0+60x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0+0x30"}
    alert_rule_test:
      - alertname: RampmeterRequestsFail
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, service: pay, owner: none, down_region: none}
            exp_annotations:
              summary: 50% of the requests to pay fail, are rejected or are abandoned by clients, and so do 20% of its CRITICAL requests
              runbook_url: /consoles/rampmeter-runbook.html#requests-fail
      - {alertname: RampmeterCriticalRequestsFail, eval_time: 5m, exp_alerts: []}
      - {alertname: RampmeterRequestsShed, eval_time: 5m, exp_alerts: []}

  - name: only the few CRITICAL requests fail
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="CRITICAL",fate="succeeded",instance="a"}', values: "0+15x30"}
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="CRITICAL",fate="failed",instance="a"}', values: "0+15x30"}
      - {series: 'rampmeter_agent_priority_requests_total{service="pay",priority="LOW",fate="succeeded",instance="a"}', values: "0+900x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded",instance="a"}', values: "0+915x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="failed",instance="a"}', values: "0+15x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0+0x30"}
    alert_rule_test:
      - {alertname: RampmeterRequestsFail, eval_time: 5m, exp_alerts: []}
      - alertname: RampmeterCriticalRequestsFail
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, service: pay, owner: none, down_region: none}
            exp_annotations:
              summary: 50% of the CRITICAL requests to pay fail, are rejected or are abandoned by clients
              runbook_url: /consoles/rampmeter-runbook.html#requests-fail
      - {alertname: RampmeterRequestsShed, eval_time: 5m, exp_alerts: []}

  - name: a short overload pages nobody after it has ended
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded",instance="a"}', values: "0+150x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused",instance="a"}', values: "0x8 300 600 900x20"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0x30"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[7m])', eval_time: 7m, exp_samples: []}

  - name: clients give up waiting
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="abandoned",instance="a"}', values: "0+150x30"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0x30"}
    alert_rule_test:
      - alertname: RampmeterRequestsFail
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, service: pay, owner: none, down_region: none}
            exp_annotations:
              summary: 100% of the requests to pay fail, are rejected or are abandoned by clients
              runbook_url: /consoles/rampmeter-runbook.html#requests-fail

  - name: a backend is open and no other region has spare capacity
    interval: 15s
    input_series:
      # The breaker of pay/us-east allows a trial request once a minute, which fails.
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/us-east",state="CLOSED",instance="c"}', values: "0x80"}
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/us-east",state="OPEN",instance="c"}', values: "1 1 1 0 1 1 1 0 1 1 1 0 1x68"}
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/us-west",state="CLOSED",instance="c"}', values: "1x80"}
      - {series: 'rampmeter_control_backend_state{service="search",backend_name="search/us-east",state="CLOSED",instance="c"}', values: "0x80"}
      # `pay` rejects requests in bursts for 12 minutes, with gaps of up to a minute. `search` has only a single burst.
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused",instance="a"}', values: "0 40x4 90x2 120x4 200x1 230x4 300x3 330x4 400x4 470x2 520x4 600x4 670x40"}
      - {series: 'rampmeter_agent_service_requests_total{service="search",fate="refused",instance="a"}', values: "0 0 500x78"}
      # Both replicas report the outage, and one lags slightly. The outage's cause changes.
      - {series: 'rampmeter_control_outage_start_seconds{service="pay",backend_name="pay/us-east",cause="it is slow",instance="c"}', values: "0x4 stale"}
      - {series: 'rampmeter_control_outage_start_seconds{service="pay",backend_name="pay/us-east",cause="connections fail",instance="c"}', values: "_x5 0x75"}
      - {series: 'rampmeter_control_outage_start_seconds{service="pay",backend_name="pay/us-east",cause="connections fail",instance="d"}', values: "_x5 0x75"}
      - {series: 'rampmeter_control_outage_failed_trials{service="pay",backend_name="pay/us-east",instance="c"}', values: "3x80"}
      - {series: 'rampmeter_control_outage_failed_trials{service="pay",backend_name="pay/us-east",instance="d"}', values: "2x80"}
      - {series: 'rampmeter_control_outage_requests{service="pay",backend_name="pay/us-east",fate="failed",instance="c"}', values: "0x80"}
      - {series: 'rampmeter_control_outage_requests{service="pay",backend_name="pay/us-east",fate="moved",instance="c"}', values: "0+100x80"}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="RampmeterNoRoomElsewhere",alertstate="firing"}[9m:15s]) >= bool 36
        eval_time: 12m
        exp_samples: [{labels: '{alertname="RampmeterNoRoomElsewhere",alertstate="firing",backend_name="pay/us-east",service="pay",owner="none",severity="critical",down_region="none"}', value: 1}]
    alert_rule_test:
      - {alertname: RampmeterNoRoomElsewhere, eval_time: 15m, exp_alerts: []}
      - alertname: RampmeterNoRoomElsewhere
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, service: pay, owner: none, backend_name: pay/us-east, down_region: none}
            exp_annotations:
              summary: >-
                pay/us-east has had an outage for 3m 0s: connections fail; 1200 requests moved; 3 trials failed.
                pay/us-east is open, and the other regions of pay lack the capacity for all of its requests
              runbook_url: /consoles/rampmeter-runbook.html#no-room-elsewhere
      - {alertname: RampmeterBackendOpen, eval_time: 9m, exp_alerts: []}
      - alertname: RampmeterBackendOpen
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, service: pay, owner: none, backend_name: pay/us-east}
            exp_annotations:
              summary: >-
                pay/us-east has had an outage for 11m 0s: connections fail; 4400 requests moved; 3 trials failed.
                pay/us-east has been open for 10 minutes
              runbook_url: /consoles/rampmeter-runbook.html#backend-open
          - exp_labels: {severity: warning, service: search, owner: none, backend_name: search/us-east}
            exp_annotations:
              summary: search/us-east has been open for 10 minutes
              runbook_url: /consoles/rampmeter-runbook.html#backend-open

  - name: one backend stays slow, and another is slow only occasionally
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_backend_slow{service="pay",backend_name="pay/us-east",instance="c"}', values: "1 1 1 1 1 1 0 1x33"}
      - {series: 'rampmeter_control_backend_slow{service="pay",backend_name="pay/us-west",instance="c"}', values: "0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1"}
    alert_rule_test:
      - {alertname: RampmeterBackendSlow, eval_time: 4m, exp_alerts: []}
      - alertname: RampmeterBackendSlow
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, service: pay, owner: none, backend_name: pay/us-east}
            exp_annotations:
              summary: pay/us-east has been much slower than usual for 5 minutes
              runbook_url: /consoles/rampmeter-runbook.html#backend-slow

  - name: an override blocks the traffic of a closed backend for a long time
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/us-east",state="CLOSED",instance="c"}', values: "1x60"}
      - {series: 'rampmeter_control_backend_admission{service="pay",backend_name="pay/us-east",instance="c"}', values: "0x48 1x12"}
    alert_rule_test:
      - alertname: RampmeterBackendOpen
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, service: pay, owner: none, backend_name: pay/us-east}
            exp_annotations:
              summary: pay/us-east has been open for 10 minutes
              runbook_url: /consoles/rampmeter-runbook.html#backend-open
      - {alertname: RampmeterBackendOpen, eval_time: 13m, exp_alerts: []}

  - name: a plan waits for approval while requests fail, and later the failback plan waits while none fail
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_plan_proposed{service="pay",instance="c1"}', values: "1x20 0x19 1x80"}
      - {series: 'rampmeter_control_plan_proposed{service="pay",instance="c2"}', values: "1x20 0x19 1x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded",instance="a"}', values: "0+100x120"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused",instance="a"}', values: "0+50x20 1000x100"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0x120"}
    alert_rule_test:
      - alertname: RampmeterPlanWaits
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, service: pay, owner: none, down_region: none}
            exp_annotations:
              summary: Traffic for pay will not fail over until an operator approves the new plan
              runbook_url: /consoles/rampmeter-runbook.html#plan-waits
      - {alertname: RampmeterPlanWaits, eval_time: 8m, exp_alerts: []}
      - {alertname: RampmeterPlanWaits, eval_time: 14m, exp_alerts: []}
      - alertname: RampmeterPlanNotApproved
        eval_time: 26m
        exp_alerts:
          - exp_labels: {severity: warning, service: pay, owner: none}
            exp_annotations:
              summary: A failover plan for pay has been waiting for approval for 15 minutes
              runbook_url: /consoles/rampmeter-runbook.html#plan-waits

  - name: writes wait for a region that is down, then for a role check, and then two regions claim the role
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_write_state{service="pay",state="down",instance="c"}', values: "1x19 0x60"}
      - {series: 'rampmeter_control_write_state{service="pay",state="no_role",instance="c"}', values: "0x19 1x19 0x40"}
      - {series: 'rampmeter_control_write_state{service="pay",state="several_roles",instance="c"}', values: "0x39 1x19 0x20"}
      - {series: 'rampmeter_control_write_state{service="pay",state="serving",instance="c"}', values: "0x59 1x20"}
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/us-east",state="CLOSED",instance="c"}', values: "0x19 1x60"}
      - {series: 'rampmeter_control_plan_proposed{service="pay",instance="c"}', values: "1x19 0x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded",instance="a"}', values: "0+100x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused",instance="a"}', values: "0+50x40 2000x40"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0x80"}
      # A drill and a planned switch page nobody.
      - {series: 'rampmeter_control_write_state{service="cart",state="down",instance="c"}', values: "1x80"}
      - {series: 'rampmeter_control_drill_running{service="cart",instance="c"}', values: "1x80"}
      - {series: 'rampmeter_control_write_state{service="mail",state="awaiting_role",instance="c"}', values: "1x80"}
    alert_rule_test:
      - alertname: RampmeterWritesWait
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, service: pay, owner: none, down_region: none}
            exp_annotations:
              summary: The writes of pay get 503, because its write region is down
              runbook_url: /consoles/rampmeter-runbook.html#writes-wait
      - {alertname: RampmeterNoRoomElsewhere, eval_time: 4m, exp_alerts: []}
      - {alertname: RampmeterPlanWaits, eval_time: 4m, exp_alerts: []}
      - alertname: RampmeterWritesWait
        eval_time: 5m30s
        exp_alerts:
          - exp_labels: {severity: critical, service: pay, owner: none, down_region: none}
            exp_annotations:
              summary: The writes of pay get 503, because its write region fails its role check
              runbook_url: /consoles/rampmeter-runbook.html#writes-wait
      - {alertname: RampmeterWritesWait, eval_time: 11m, exp_alerts: []}
      - alertname: RampmeterSeveralPrimaries
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: critical, service: pay, owner: none}
            exp_annotations:
              summary: Several regions of pay say that they accept writes
              runbook_url: /consoles/rampmeter-runbook.html#several-primaries
      - {alertname: RampmeterSeveralPrimaries, eval_time: 16m, exp_alerts: []}

  - name: the only agent of a POP is gone
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_info{agent="a",pop="fra1",job="a",instance="a"}', values: "1x10 stale _x60"}
      - {series: 'rampmeter_agent_info{agent="b",pop="iad1",job="a",instance="b"}', values: "1x80"}
      - {series: 'rampmeter_agent_ready{job="a",instance="a"}', values: "1x10 stale _x60"}
      - {series: 'rampmeter_agent_stream_up{job="a",instance="b"}', values: "1x80"}
      - {series: 'up{job="a",instance="a"}', values: "1x10 0x70"}
      - {series: 'up{job="a",instance="b"}', values: "1x80"}
    alert_rule_test:
      - alertname: RampmeterPopWithoutAgent
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, pop: fra1}
            exp_annotations:
              summary: No agent in POP fra1 is responding
              runbook_url: /consoles/rampmeter-runbook.html#pop-without-agent
      - alertname: RampmeterProcessDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: a}
            exp_annotations:
              summary: The agent or control plane at a is not responding
              runbook_url: /consoles/rampmeter-runbook.html#process-down
      - {alertname: RampmeterNothingDecides, eval_time: 9m, exp_alerts: []}

  - name: no control plane can reach the store
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_store_up{job="c",instance="c1"}', values: "0x40"}
      - {series: 'rampmeter_control_store_up{job="c",instance="c2"}', values: "0x40"}
      - {series: 'rampmeter_agent_stream_up{job="a",instance="a"}', values: "1x40"}
    alert_rule_test:
      - alertname: RampmeterNothingDecides
        eval_time: 2m
        exp_alerts: &nothing_decides
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "The control plane or its store is unreachable, so no breaker can open or close fleet-wide"
              runbook_url: /consoles/rampmeter-runbook.html#nothing-decides
      - {alertname: RampmeterStoreUnreachable, eval_time: 9m, exp_alerts: []}

  - name: the old store returns after a rescue
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_other_stores{job="c",instance="c1"}', values: "0x8 1x32"}
    alert_rule_test:
      - {alertname: RampmeterTwoStores, eval_time: 3m, exp_alerts: []}
      - alertname: RampmeterTwoStores
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "The control planes use two different stores"
              runbook_url: /consoles/rampmeter-runbook.html#rescue-the-control-plane

  - name: no agent reaches a control plane
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_stream_up{job="a",instance="a"}', values: "0x40"}
      - {series: 'rampmeter_agent_stream_up{job="a",instance="b"}', values: "0x40"}
      - {series: 'rampmeter_agent_info{agent="a",pop="fra1",job="a",instance="a"}', values: "1x40"}
    alert_rule_test:
      - {alertname: RampmeterNothingDecides, eval_time: 2m, exp_alerts: *nothing_decides}
      # RampmeterNothingDecides already covers this case, so there is no alert for each agent.
      - {alertname: RampmeterAgentCutOff, eval_time: 9m, exp_alerts: []}

  - name: one control plane cannot reach the store, and one agent cannot reach the control plane
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_store_up{job="c",instance="c1"}', values: "0x40"}
      - {series: 'rampmeter_control_store_up{job="c",instance="c2"}', values: "1x40"}
      - {series: 'rampmeter_agent_stream_up{job="a",instance="a"}', values: "0x40"}
      - {series: 'rampmeter_agent_stream_up{job="a",instance="b"}', values: "1x40"}
      - {series: 'rampmeter_agent_info{agent="agent-a",pop="fra1",job="a",instance="a"}', values: "1x40"}
      - {series: 'rampmeter_agent_info{agent="agent-b",pop="fra1",job="a",instance="b"}', values: "1x40"}
    alert_rule_test:
      - {alertname: RampmeterNothingDecides, eval_time: 9m, exp_alerts: []}
      - alertname: RampmeterStoreUnreachable
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: c1}
            exp_annotations:
              summary: Control plane c1 cannot reach the store, but other replicas can
              runbook_url: /consoles/rampmeter-runbook.html#nothing-decides
      - alertname: RampmeterAgentCutOff
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, agent: agent-a, pop: fra1, job: a, instance: a}
            exp_annotations:
              summary: Agent agent-a in fra1 is disconnected from the control plane and relies on its local breakers
              runbook_url: /consoles/rampmeter-runbook.html#agent-cut-off

  - name: files are rejected
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_config_refused{job="a",instance="a"}', values: "0x40"}
      - {series: 'rampmeter_agent_host_config_refused{job="a",instance="a"}', values: "1x40"}
      - {series: 'rampmeter_agent_info{agent="agent-a",pop="fra1",job="a",instance="a"}', values: "1x40"}
      - {series: 'rampmeter_control_config_refused{job="c",instance="c1"}', values: "1x40"}
      - {series: 'rampmeter_control_config_file_differs{job="c",instance="c1"}', values: "0x40"}
      - {series: 'rampmeter_control_config_refused{job="c",instance="c2"}', values: "0x40"}
      - {series: 'rampmeter_control_config_file_differs{job="c",instance="c2"}', values: "1x40"}
      - {series: 'rampmeter_agent_bootstrap_config_refused{job="a",instance="a"}', values: "1x26 0x14"}
    alert_rule_test:
      - alertname: RampmeterBootstrapFileRefused
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, agent: agent-a, pop: fra1, job: a, instance: a}
            exp_annotations:
              summary: Agent agent-a in fra1 rejected its bootstrap file, so a new agent could not serve without a control plane
              runbook_url: /consoles/rampmeter-runbook.html#bootstrap-file-rejected
      - {alertname: RampmeterBootstrapFileRefused, eval_time: 8m, exp_alerts: []}
      - alertname: RampmeterAgentFileRefused
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, agent: agent-a, pop: fra1, job: a, instance: a}
            exp_annotations:
              summary: Agent agent-a in fra1 rejected its latest fleet file, host file or certificate, and is still using the previous one
              runbook_url: /consoles/rampmeter-runbook.html#agent-file-refused
      - alertname: RampmeterFleetFileNotInForce
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: c1}
            exp_annotations:
              summary: The fleet file on control plane c1 was rejected, or differs from the active configuration
              runbook_url: /consoles/rampmeter-runbook.html#fleet-file-not-in-force
          - exp_labels: {severity: warning, job: c, instance: c2}
            exp_annotations:
              summary: The fleet file on control plane c2 was rejected, or differs from the active configuration
              runbook_url: /consoles/rampmeter-runbook.html#fleet-file-not-in-force

  - name: a certificate is not renewed
    interval: 15s
    input_series:
      # The agent's certificate is valid for 1,000 s, so a quarter of its lifetime is left after 750 s.
      - {series: 'rampmeter_agent_certificate_issued_seconds{job="a",instance="a"}', values: "0x80"}
      - {series: 'rampmeter_agent_certificate_expires_seconds{job="a",instance="a"}', values: "1000x80"}
      - {series: 'rampmeter_control_certificate_issued_seconds{job="c",instance="c"}', values: "0x80"}
      - {series: 'rampmeter_control_certificate_expires_seconds{job="c",instance="c"}', values: "100000x80"}
    alert_rule_test:
      - {alertname: RampmeterCertificateNotRenewed, eval_time: 12m, exp_alerts: []}
      - alertname: RampmeterCertificateNotRenewed
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: a}
            exp_annotations:
              summary: The certificate of the agent or control plane at a expires in -1m 20s
              runbook_url: /consoles/rampmeter-runbook.html#certificate-not-renewed

  - name: a listener's certificate expires in ten days, a CA in a year, and an identity provider is down
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_certificate_file_issued_seconds{instance="a",file="a.pem"}', values: "-7000000x30"}
      - {series: 'rampmeter_agent_certificate_file_expires_seconds{instance="a",file="a.pem"}', values: "864360x30"}
      - {series: 'rampmeter_control_certificate_file_issued_seconds{instance="c",file="ca.pem"}', values: "-280000000x30"}
      - {series: 'rampmeter_control_certificate_file_expires_seconds{instance="c",file="ca.pem"}', values: "31000000x30"}
      - {series: 'rampmeter_control_oidc_provider_up{instance="c",issuer="idp"}', values: "0x30"}
    alert_rule_test:
      - alertname: RampmeterCertificateFileExpires
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, file: a.pem}
            exp_annotations:
              summary: The certificate loaded from a.pem at a expires in 10d 0h 0m 0s
              runbook_url: /consoles/rampmeter-runbook.html#certificate-file-expires
      - alertname: RampmeterIdentityProviderDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, instance: c, issuer: idp}
            exp_annotations:
              summary: Control plane c cannot fetch the signing keys of identity provider idp
              runbook_url: /consoles/rampmeter-runbook.html#identity-provider-down

  - name: an API server is unreachable, and one of two splits is rolled back
    interval: 15s
    input_series:
      - {series: 'rampmeter_agent_info{job="a",instance="a",agent="fra1-1",pop="fra1"}', values: "1x20"}
      - {series: 'rampmeter_agent_problems{job="a",instance="a"}', values: "2x20"}
      - {series: 'rampmeter_control_split_rolled_back{instance="c1",service="pay",target="v2"}', values: "1x20"}
      - {series: 'rampmeter_control_split_rolled_back{instance="c2",service="pay",target="v2"}', values: "1x20"}
      - {series: 'rampmeter_control_split_rolled_back{instance="c1",service="pay",target="v3"}', values: "0x20"}
    alert_rule_test:
      - {alertname: RampmeterAgentLacksSource, eval_time: 1m, exp_alerts: []}
      - alertname: RampmeterAgentLacksSource
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: a, agent: fra1-1, pop: fra1}
            exp_annotations:
              summary: Agent fra1-1 in fra1 cannot read an endpoint list, token signing keys or a file that the fleet file refers to
              runbook_url: /consoles/rampmeter-runbook.html#agent-lacks-source
      - alertname: RampmeterSplitRolledBack
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, service: pay, owner: none, target: v2}
            exp_annotations:
              summary: The split to v2 was rolled back, and receives no traffic from pay
              runbook_url: /consoles/rampmeter-runbook.html#split-rolled-back

  - name: lost decisions alert once, unless a late agent restores them
    interval: 30s
    input_series:
      - {series: 'rampmeter_control_decisions_lost{instance="c1"}', values: "0 1 0 0 1x10"}
      - {series: 'rampmeter_control_decisions_lost{instance="c2"}', values: "0 1 0 0 1x10"}
    alert_rule_test:
      - {alertname: RampmeterDecisionsLost, eval_time: 45s, exp_alerts: []}
      - alertname: RampmeterDecisionsLost
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The store has lost decisions that no replica or agent could restore
              runbook_url: /consoles/rampmeter-runbook.html#decisions-lost

  - name: a region's outage is one alert, which pages if clients are affected
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_region_outage_start_seconds{region="east",instance="c"}', values: "0x20 stale"}
      - {series: 'rampmeter_control_region_outage_start_seconds{region="east",instance="d"}', values: "0x20 stale"}
      - {series: 'rampmeter_control_region_outage_services{region="east",fate="moved",instance="c"}', values: "31x20 stale"}
      - {series: 'rampmeter_control_region_outage_services{region="east",fate="moved",instance="d"}', values: "31x20 stale"}
      - {series: 'rampmeter_control_region_outage_services{region="east",fate="nowhere",instance="c"}', values: "0x10 2x9 stale"}
    alert_rule_test:
      - alertname: RampmeterRegionDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, region: east, down_region: east}
            exp_annotations:
              summary: "east has been down for 2m 0s. Services: 31 moved"
              runbook_url: /consoles/rampmeter-runbook.html#region-down
      - alertname: RampmeterRegionDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, region: east, down_region: east}
            exp_annotations:
              summary: "east has been down for 5m 0s. Services: 31 moved, 2 with nowhere to go"
              runbook_url: /consoles/rampmeter-runbook.html#region-down
      - {alertname: RampmeterRegionDown, eval_time: 6m, exp_alerts: []}

  - name: nothing starts to fire after a region has recovered, although the ramp rejects requests for 30 s more
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_region_outage_start_seconds{region="east"}', values: "0x6 stale"}
      - {series: 'rampmeter_control_region_outage_services{region="east",fate="nowhere"}', values: "3x6 stale"}
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/east",state="CLOSED"}', values: "0x6 1x53"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded"}', values: "0x8 150+150x51"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused"}', values: "0+150x8 1200x51"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled"}', values: "0x60"}
    promql_expr_test:
      - expr: group by (alertname, service, down_region) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RampmeterRegionDown",down_region="east"}', value: 1}

  - name: no warning follows the page while the last breakers are closing
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_region_outage_start_seconds{region="east"}', values: "0x20 stale"}
      - {series: 'rampmeter_control_region_outage_services{region="east",fate="nowhere"}', values: "3x6 0x13 stale"}
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/east",state="CLOSED"}', values: "0x6 1x53"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded"}', values: "0x8 150+150x51"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused"}', values: "0+150x8 1200x51"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled"}', values: "0x60"}
    promql_expr_test:
      - expr: group by (alertname, severity) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RampmeterRegionDown",severity="critical"}', value: 1}

  - name: nobody is paged if clients are served again within a minute
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_region_outage_start_seconds{region="east"}', values: "0x20 stale"}
      - {series: 'rampmeter_control_region_outage_services{region="east",fate="nowhere"}', values: "3x3 0x16 stale"}
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/east",state="CLOSED"}', values: "0x6 1x53"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded"}', values: "0x3 150+150x56"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused"}', values: "0+150x3 450x56"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled"}', values: "0x60"}
    promql_expr_test:
      - expr: group by (alertname, severity) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RampmeterRegionDown",severity="warning"}', value: 1}

  - name: a long regional outage labels the alerts of the services that it affects, but not those of other regions or of later failures
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_region_outage_start_seconds{region="east"}', values: "0x24 stale"}
      - {series: 'rampmeter_control_region_outage_services{region="east",fate="nowhere"}', values: "3x24 stale"}
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/east",state="CLOSED"}', values: "0x24 1x35"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded"}', values: "0x26 150+150x33"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused"}', values: "0+150x26 3900x33"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled"}', values: "0x60"}
      - {series: 'rampmeter_control_backend_state{service="mail",backend_name="mail/west",state="CLOSED"}', values: "1x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="mail",fate="succeeded"}', values: "0x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="mail",fate="refused"}', values: "0+150x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="mail",fate="drilled"}', values: "0x60"}
      - {series: 'rampmeter_control_region_outage_affects{region="east",service="cart"}', values: "1x24 stale"}
      - {series: 'rampmeter_control_backend_state{service="cart",backend_name="cart/east",state="CLOSED"}', values: "1x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="cart",fate="succeeded"}', values: "0x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="cart",fate="refused"}', values: "0+150x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="cart",fate="drilled"}', values: "0x60"}
    promql_expr_test:
      - expr: group by (alertname, service, down_region) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RampmeterRegionDown",down_region="east"}', value: 1}
          - {labels: '{alertname="RampmeterRequestsFail",service="pay",down_region="east"}', value: 1}
          - {labels: '{alertname="RampmeterNoRoomElsewhere",service="pay",down_region="east"}', value: 1}
          - {labels: '{alertname="RampmeterRequestsFail",service="cart",down_region="east"}', value: 1}
          - {labels: '{alertname="RampmeterRequestsFail",service="cart",down_region="none"}', value: 1}
          - {labels: '{alertname="RampmeterRequestsFail",service="mail",down_region="none"}', value: 1}

  - name: a regional page does not cover a service that fails for its own reasons
    interval: 15s
    input_series:
      # The outage begins after 5 minutes.
      - {series: 'rampmeter_control_region_outage_start_seconds{region="east"}', values: "_x20 300x60"}
      - {series: 'rampmeter_control_region_outage_services{region="east",fate="shed"}', values: "_x20 1x60"}
      # `hit` is the only service that fails because of the outage.
      - {series: 'rampmeter_control_region_outage_affects{region="east",service="hit"}', values: "_x20 1x60"}
      - {series: 'rampmeter_control_backend_state{service="hit",backend_name="hit/east",state="CLOSED"}', values: "1x19 0x60"}
      - {series: 'rampmeter_control_backend_state{service="hit",backend_name="hit/west",state="CLOSED"}', values: "1x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="hit",fate="succeeded"}', values: "0+150x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="hit",fate="failed"}', values: "0x19 0+50x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="hit",fate="drilled"}', values: "0x80"}
      # `moved` has failed over, and fails in the other region at once.
      - {series: 'rampmeter_control_region_outage_affects{region="east",service="moved"}', values: "_x20 0x60"}
      - {series: 'rampmeter_control_backend_state{service="moved",backend_name="moved/east",state="CLOSED"}', values: "1x19 0x60"}
      - {series: 'rampmeter_control_backend_state{service="moved",backend_name="moved/west",state="CLOSED"}', values: "1x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="moved",fate="succeeded"}', values: "0+150x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="moved",fate="failed"}', values: "0x19 0+50x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="moved",fate="drilled"}', values: "0x80"}
      # `later` has failed over, and loses the other region too after 8 minutes.
      - {series: 'rampmeter_control_region_outage_affects{region="east",service="later"}', values: "_x20 0x31 1x28"}
      - {series: 'rampmeter_control_backend_state{service="later",backend_name="later/east",state="CLOSED"}', values: "1x19 0x60"}
      - {series: 'rampmeter_control_backend_state{service="later",backend_name="later/west",state="CLOSED"}', values: "1x51 0x28"}
      - {series: 'rampmeter_agent_service_requests_total{service="later",fate="succeeded"}', values: "0+150x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="later",fate="failed"}', values: "0x51 0+50x28"}
      - {series: 'rampmeter_agent_service_requests_total{service="later",fate="drilled"}', values: "0x80"}
      # The outage has not reached the backend of `spared`.
      - {series: 'rampmeter_control_backend_state{service="spared",backend_name="spared/east",state="CLOSED"}', values: "1x80"}
      - {series: 'rampmeter_control_backend_state{service="spared",backend_name="spared/west",state="CLOSED"}', values: "1x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="spared",fate="succeeded"}', values: "0+150x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="spared",fate="failed"}', values: "0x19 0+50x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="spared",fate="drilled"}', values: "0x80"}
      # `before` was already paging its owner.
      - {series: 'rampmeter_control_region_outage_affects{region="east",service="before"}', values: "_x20 1x60"}
      - {series: 'rampmeter_control_backend_state{service="before",backend_name="before/east",state="CLOSED"}', values: "1x19 0x60"}
      - {series: 'rampmeter_control_backend_state{service="before",backend_name="before/west",state="CLOSED"}', values: "1x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="before",fate="succeeded"}', values: "0+150x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="before",fate="failed"}', values: "0+50x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="before",fate="drilled"}', values: "0x80"}
    promql_expr_test:
      - expr: group by (service, down_region) (last_over_time(ALERTS{alertname="RampmeterRequestsFail",alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples:
          - {labels: '{service="hit",down_region="east"}', value: 1}
          - {labels: '{service="moved",down_region="none"}', value: 1}
          - {labels: '{service="later",down_region="none"}', value: 1}
          - {labels: '{service="spared",down_region="none"}', value: 1}
          - {labels: '{service="before",down_region="none"}', value: 1}

  - name: a service that keeps failing and recovering pages
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_backend_state{service="pay",backend_name="pay/east",state="CLOSED"}', values: "0x2 1x2 0x2 1x2 0x2 1x2 0x2 1x2 0x2 1x2 0x2 1x2"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded"}', values: "0+150x60"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="refused"}', values: "100+100x2 300x2 400+100x2 600x2 700+100x2 900x2 1000+100x2 1200x2 1300+100x2 1500x2 1600+100x2 1800x2"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled"}', values: "0x60"}
    promql_expr_test:
      - expr: group by (alertname, service, down_region) (last_over_time(ALERTS{alertstate="firing"}[15m]))
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RampmeterRequestsFail",service="pay",down_region="none"}', value: 1}
          - {labels: '{alertname="RampmeterNoRoomElsewhere",service="pay",down_region="none"}', value: 1}

  - name: a POP that loses its Envoys pages, as long as a control plane reports on them
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_proxies{pop="fra1",instance="c"}', values: "2x4 0x15 stale"}
      - {series: 'rampmeter_control_proxies{pop="new1",instance="c"}', values: "0x20 stale"}
      - {series: 'rampmeter_control_proxies{pop="iad1",instance="c"}', values: "2x20 stale"}
      - {series: 'rampmeter_control_agents{instance="c"}', values: "2x20 stale"}
    alert_rule_test:
      - alertname: RampmeterPopWithoutAgent
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, pop: fra1}
            exp_annotations:
              summary: No agent in POP fra1 is responding
              runbook_url: /consoles/rampmeter-runbook.html#pop-without-agent
      - {alertname: RampmeterPopWithoutAgent, eval_time: 8m, exp_alerts: []}

  - name: alerts carry the owner, even after all control planes have stopped
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_agents{instance="c"}', values: "2x8 stale"}
      - {series: 'rampmeter_control_service_owner{service="pay",owner="payments",instance="c"}', values: "1x8 stale"}
      - {series: 'rampmeter_control_rollout_taken_back{rollout="7",owner="payments",why="9 of 9 requests for pay got a 4xx",instance="c"}', values: "1x8 stale"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="failed",instance="a"}', values: "0+90x80"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="drilled",instance="a"}', values: "0x80"}
    alert_rule_test:
      - alertname: RampmeterRolloutTakenBack
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, rollout: "7", owner: payments, why: 9 of 9 requests for pay got a 4xx}
            exp_annotations:
              summary: "Rollout 7 was rolled back: 9 of 9 requests for pay got a 4xx"
              runbook_url: /consoles/rampmeter-runbook.html#rollout-taken-back
    promql_expr_test:
      - expr: count by (alertname, owner) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="RampmeterRequestsFail",owner="payments"}', value: 1}
          - {labels: '{alertname="RampmeterNothingDecides"}', value: 1}

  - name: a scanner raises no alert, but traffic that loses its route does
    interval: 1m
    input_series:
      - {series: 'rampmeter_control_unrouted_per_second{instance="c"}', values: "0x40 90x20"}
      - {series: 'rampmeter_agent_service_requests_total{service="pay",fate="succeeded",instance="a"}', values: "0+6000x50 300600+600x10"}
    alert_rule_test:
      - {alertname: RampmeterRequestsLostTheirRoute, eval_time: 49m, exp_alerts: []}
      - alertname: RampmeterRequestsLostTheirRoute
        eval_time: 56m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 90 requests/s match no route and get a 404, and services receive less traffic than 30 minutes ago
              runbook_url: /consoles/rampmeter-runbook.html#no-route

  - name: alerts name the metric's region, service, owner and POP, and not those of the scrape target
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_region_outage_start_seconds{region="west",service="rampmeter",owner="platform",pop="hq",exported_region="east"}', values: "0x80"}
      - {series: 'rampmeter_control_region_outage_services{region="west",service="rampmeter",owner="platform",pop="hq",exported_region="east",fate="nowhere"}', values: "3x80"}
      - {series: 'rampmeter_control_service_owner{region="west",service="rampmeter",owner="platform",pop="hq",exported_service="pay",exported_owner="money"}', values: "1x80"}
      - {series: 'rampmeter_agent_service_requests_total{region="west",service="rampmeter",owner="platform",pop="hq",exported_service="pay",fate="refused"}', values: "0+150x80"}
      - {series: 'rampmeter_agent_service_requests_total{region="west",service="rampmeter",owner="platform",pop="hq",exported_service="pay",fate="drilled"}', values: "0x80"}
      - {series: 'rampmeter_control_backend_state{region="west",service="rampmeter",owner="platform",pop="hq",exported_service="pay",backend_name="pay/east",state="CLOSED"}', values: "0x80"}
      - {series: 'rampmeter_control_backend_admission{region="west",service="rampmeter",owner="platform",pop="hq",exported_service="pay",backend_name="pay/east"}', values: "0x80"}
      - {series: 'rampmeter_control_outage_start_seconds{region="west",service="rampmeter",owner="platform",pop="hq",exported_service="pay",backend_name="pay/east",cause="timeouts"}', values: "0x80"}
      - {series: 'rampmeter_control_region_outage_affects{region="west",service="rampmeter",owner="platform",pop="hq",exported_region="east",exported_service="cart"}', values: "1x80"}
      - {series: 'rampmeter_control_backend_slow{region="west",service="rampmeter",owner="platform",pop="hq",exported_service="pay",backend_name="pay/east"}', values: "1x80"}
      - {series: 'rampmeter_control_plan_proposed{region="west",service="rampmeter",owner="platform",pop="hq",exported_service="pay"}', values: "1x80"}
      - {series: 'rampmeter_control_split_rolled_back{region="west",service="rampmeter",owner="platform",pop="hq",exported_service="pay",target="pay-v2"}', values: "1x80"}
      - {series: 'rampmeter_control_rollout_taken_back{region="west",service="rampmeter",owner="platform",pop="hq",exported_owner="money",rollout="7",why="errors"}', values: "1x80"}
      - {series: 'rampmeter_agent_info{region="west",service="rampmeter",owner="platform",pop="hq",exported_pop="fra1",agent="a"}', values: "1x8 stale"}
    promql_expr_test:
      - expr: count by (region, service, owner, pop) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{region="east"}', value: 1}
          - {labels: '{service="pay",owner="money"}', value: 7}
          - {labels: '{owner="money"}', value: 1}
          - {labels: '{pop="fra1"}', value: 1}
      - expr: group by (service, region) (service_region:rampmeter_region_pages:info{service!="pay"})
        eval_time: 5m
        exp_samples: [{labels: '{service="cart",region="east"}', value: 1}]
      - expr: backend:rampmeter_outage:seconds
        eval_time: 1m
        exp_samples:
          - {labels: 'backend:rampmeter_outage:seconds{service="pay",backend_name="pay/east",cause="timeouts"}', value: 60}

  - name: the query of the autoscaling examples gives one value, whatever the number of replicas and their target labels
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_backend_endpoints_needed{backend_name="payments/us-east",region="eu",instance="c"}', values: "2x4 7x8"}
      - {series: 'rampmeter_control_backend_endpoints_needed{backend_name="payments/us-east",region="us",instance="d"}', values: "2x4 6x8"}
      - {series: 'rampmeter_control_backend_endpoints_needed{backend_name="payments/us-west",region="us",instance="d"}', values: "9x12"}
    promql_expr_test:
      - expr: backend:rampmeter_endpoints_needed:avg30s{service="payments",region="us-east"}
        eval_time: 2m
        exp_samples: [{labels: 'backend:rampmeter_endpoints_needed:avg30s{service="payments",region="us-east"}', value: 7}]

  - name: the autoscaling query is absent, and not 0, while no control plane knows the demand
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_backend_endpoints_needed{backend_name="pay/east"}', values: "8x4 stale"}
      - {series: 'rampmeter_control_backend_demand_unknown{backend_name="pay/east"}', values: "0x4 1x60"}
      - {series: 'rampmeter_control_backend_endpoints_needed{backend_name="idle/east"}', values: "0.5x64"}
      - {series: 'rampmeter_control_backend_demand_unknown{backend_name="idle/east"}', values: "1x64"}
    promql_expr_test:
      - {expr: 'backend:rampmeter_endpoints_needed:avg30s{service="pay"}', eval_time: 2m, exp_samples: []}
    alert_rule_test:
      - {alertname: RampmeterDemandUnknown, eval_time: 11m, exp_alerts: []}
      - alertname: RampmeterDemandUnknown
        eval_time: 12m
        exp_alerts: &demand_unknown
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Reports are missing, so autoscalers may not follow the demand of 1 backend(s)
              runbook_url: /consoles/rampmeter-runbook.html#demand-unknown

  - name: the autoscaling query rises, but does not fall, while the control plane has forgotten a disconnected agent
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_backend_endpoints_needed{backend_name="pay/east"}', values: "8x7 2x47 9x7 2x24"}
      - {series: 'rampmeter_control_agents', values: "2x7 1x80"}
      # The control plane accounts for the agent after 18 minutes.
      - {series: 'rampmeter_control_agents_missing', values: "0x71 1x16"}
      - {series: 'rampmeter_agent_stream_up{instance="a"}', values: "1x7 0x80"}
      - {series: 'rampmeter_agent_stream_up{instance="b"}', values: "1x88"}
    promql_expr_test:
      - {expr: 'sum(backend:rampmeter_endpoints_needed:avg30s)', eval_time: 13m, exp_samples: [{value: 8}]}
      - {expr: 'sum(backend:rampmeter_endpoints_needed:avg30s)', eval_time: 17m, exp_samples: [{value: 9}]}
      - {expr: 'sum(backend:rampmeter_endpoints_needed:avg30s)', eval_time: 19m, exp_samples: [{value: 2}]}
    alert_rule_test:
      - {alertname: RampmeterDemandUnknown, eval_time: 13m, exp_alerts: *demand_unknown}
      - {alertname: RampmeterDemandUnknown, eval_time: 19m, exp_alerts: []}

  - name: an endpoint that keeps being ejected raises one alert, but a short ejection, a drain and a failed backend raise none
    interval: 15s
    input_series:
      - {series: 'rampmeter_control_backend_endpoints{service="pay",backend_name="pay/east",state="active",instance="a"}', values: "2x80"}
      - {series: 'rampmeter_control_backend_endpoints{service="pay",backend_name="pay/east",state="ejected",instance="a"}', values: "1x20 stale _ 1x36 stale"}
      - {series: 'rampmeter_control_endpoint_state{backend_name="pay/east",address="10.0.0.1:80",state="ejected",instance="a"}', values: "1x60"}
      - {series: 'rampmeter_control_endpoint_state{backend_name="pay/east",address="10.0.0.1:80",state="ejected",instance="b"}', values: "1x60"}
      - {series: 'rampmeter_control_endpoint_state{backend_name="pay/east",address="10.0.0.2:80",state="active",instance="a"}', values: "1x60"}
      - {series: 'rampmeter_control_backend_endpoints{service="pay",backend_name="pay/west",state="active"}', values: "2x80"}
      - {series: 'rampmeter_control_backend_endpoints{service="pay",backend_name="pay/west",state="drained"}', values: "1x80"}
      - {series: 'rampmeter_control_backend_endpoints{service="pay",backend_name="pay/west",state="ejected"}', values: "1x20 stale"}
      - {series: 'rampmeter_control_backend_endpoints{service="down",backend_name="down/east",state="failing"}', values: "3x80"}
    alert_rule_test:
      - {alertname: RampmeterEndpointFailing, eval_time: 9m, exp_alerts: []}
      - alertname: RampmeterEndpointFailing
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, service: pay, backend_name: pay/east, owner: none}
            exp_annotations:
              summary: "pay/east has had bad endpoints for 10 minutes: 10.0.0.1:80 is ejected"
              runbook_url: /consoles/rampmeter-runbook.html#endpoint-failing
      - {alertname: RampmeterEndpointFailing, eval_time: 18m, exp_alerts: []}

  - name: a route that fails or begins to get 404 raises an alert, and two replicas do not double its rate
    interval: 1m
    input_series:
      - {series: 'rampmeter_control_route_requests_total{service="pay",route="export",method="GET",code="504",instance="a"}', values: "0+6x20 120x80"}
      - {series: 'rampmeter_control_route_failures_total{service="pay",route="export",method="GET",instance="a"}', values: "0+6x20 120x80"}
      # This replica restarts.
      - {series: 'rampmeter_control_route_requests_total{service="pay",route="export",method="GET",code="504",instance="b"}', values: "0+6x9 0+6x10 60x80"}
      - {series: 'rampmeter_control_route_failures_total{service="pay",route="export",method="GET",instance="b"}', values: "0+6x9 0+6x10 60x80"}
      - {series: 'rampmeter_control_route_requests_total{service="target",exported_service="cart",route="id:3fa9c2d1e07b",method="POST",code="200"}', values: "0+60x80 4800x20"}
      - {series: 'rampmeter_control_route_requests_total{service="target",exported_service="cart",route="id:3fa9c2d1e07b",method="POST",code="404"}', values: "0x80 60+60x20"}
      # This route always gets 401, and the next has too few requests.
      - {series: 'rampmeter_control_route_requests_total{service="login",route="id:3fa9c2d1e07b",method="GET",code="401"}', values: "0+60x100"}
      - {series: 'rampmeter_control_route_requests_total{service="rare",route="id:3fa9c2d1e07b",method="GET",code="500"}', values: "0+1x100"}
      - {series: 'rampmeter_control_route_failures_total{service="rare",route="id:3fa9c2d1e07b",method="GET"}', values: "0+1x100"}
      # This service's failures page its owner already.
      - {series: 'rampmeter_control_route_requests_total{service="down",route="id:3fa9c2d1e07b",method="GET",code="500"}', values: "0+60x100"}
      - {series: 'rampmeter_control_route_failures_total{service="down",route="id:3fa9c2d1e07b",method="GET"}', values: "0+60x100"}
      - {series: 'rampmeter_agent_service_requests_total{service="down",fate="failed"}', values: "0+60x100"}
      - {series: 'rampmeter_agent_service_requests_total{service="down",fate="drilled"}', values: "0x100"}
    promql_expr_test:
      - {expr: 'round(60 * route:rampmeter_requests:rate5m{service="pay"})', eval_time: 12m, exp_samples: [{labels: '{service="pay",route="export",method="GET"}', value: 6}]}
    alert_rule_test:
      - alertname: RampmeterRouteFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, service: pay, owner: none}
            exp_annotations:
              summary: "Requests to pay fail or get 4xx responses: 100% of GET on the route export"
              runbook_url: /consoles/rampmeter-runbook.html#route-failing
      - {alertname: RampmeterRouteFailing, eval_time: 80m, exp_alerts: []}
      - alertname: RampmeterRouteFailing
        eval_time: 92m
        exp_alerts:
          - exp_labels: {severity: warning, service: cart, owner: none}
            exp_annotations:
              summary: "Requests to cart fail or get 4xx responses: 100% of POST on the route id:3fa9c2d1e07b"
              runbook_url: /consoles/rampmeter-runbook.html#route-failing
