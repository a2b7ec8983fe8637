name: CI

on:
  push:
    branches: [main]
    tags: ["*"]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # The scripts would otherwise compile these two tools.
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest@0.9.155,cargo-deny@0.19.0
      - run: .ci/run

  # The slow checks run weekly, for each tag and on request.
  slow:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      # .ci/upgrade builds the last release from the history.
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest@0.9.155
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/slow
