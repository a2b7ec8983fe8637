#!/usr/bin/env bash
# Makes a release of this checkout in target/packages: builds the programs and packs them. The agent is that of
# tools/bench/pgo.sh, if the tools for it are installed: two more builds of the agent.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo build --profile dist --locked --bin control-plane --bin gateway-agent --bin rampctl
if tools/bench/pgo.sh --check; then
    tools/bench/pgo.sh
    export AGENT=target/pgo/gateway-agent
else
    echo "This release contains an agent built without profile-guided optimisation, which uses more CPU." >&2
fi
deploy/package.sh
