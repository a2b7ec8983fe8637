# Sends alerts about a service to its owner, and all other alerts to the platform team. `.ci/alerts` tests this file.
route:
  receiver: platform-tickets
  group_by: [alertname, owner]
  routes:
    # Add an entry like this for each owner.
    - matchers: [owner="payments"]
      receiver: payments-tickets
      routes:
        - {matchers: [severity="critical"], receiver: payments-pager}
    - {matchers: [severity="critical"], receiver: platform-pager}

# A regional outage pages the platform team once, instead of paging for every service that it affects.
# Remove this rule if the services' owners should be paged too.
inhibit_rules:
  # The source must have `down_region`, because a label that both alerts lack counts as equal.
  - source_matchers: [alertname="RampmeterRegionDown", severity="critical", down_region=~".+"]
    target_matchers: [alertname!="RampmeterRegionDown"]
    equal: [down_region]

# Add pagerduty_configs, email_configs or another integration to each receiver.
receivers:
  - name: platform-pager
  - name: platform-tickets
  - name: payments-pager
  - name: payments-tickets
