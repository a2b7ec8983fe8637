# Sends alerts about a service to its owner, and all others to the platform's team. `.ci/alerts` tests the routes.
route:
  receiver: platform-tickets
  group_by: [alertname, owner]
  routes:
    # One such entry for each owner.
    - matchers: [owner="payments"]
      receiver: payments-tickets
      routes:
        - {matchers: [severity="critical"], receiver: payments-pager}
    - {matchers: [severity="critical"], receiver: platform-pager}

# Give each its pagerduty_configs, email_configs or the like.
receivers:
  - name: platform-pager
  - name: platform-tickets
  - name: payments-pager
  - name: payments-tickets
