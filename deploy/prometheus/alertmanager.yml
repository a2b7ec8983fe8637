# Sends alerts about a service to its owner, and all other alerts to the platform team. `.ci/alerts` tests the routes.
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

# Add pagerduty_configs, email_configs or another integration to each receiver.
receivers:
  - name: platform-pager
  - name: platform-tickets
  - name: payments-pager
  - name: payments-tickets
