#!/usr/bin/env python3
"""What services without traffic cost one real agent and its control plane.

    cargo build --profile dist && tools/bench/services.py [SERVICES ...]

RAMPMETER_BIN names another folder of programs than target/dist or target/release, whichever was built last.
"""

import contextlib
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time
import urllib.request

import built

BIN = pathlib.Path(os.environ.get("RAMPMETER_BIN") or built.programs())
ANY_PORT = "127.0.0.1:0"
SETTLE_SECONDS = 15
# An idle backend is looked at once a minute at least.
SECONDS = 60


def fleet_file(services):
    # No request is sent, so nobody needs to listen.
    backend = '{endpoints: ["http://127.0.0.1:9"]}'
    lines = [
        "pops: {fra1: {region_order: [us-east, us-west]}}",
        # The services have no data, so they need no write region.
        "defaults: {failover: {interchangeable: true}}",
        "services:",
    ]
    for number in range(services):
        lines += [
            f"  service-{number:04}:",
            f"    routes: [{{path_prefix: /service-{number:04}}}]",
            f"    backends: {{us-east: {backend}, us-west: {backend}}}",
        ]
    return "\n".join(lines)


@contextlib.contextmanager
def running(program, *arguments):
    """Yields the process's folder in /proc, and the two addresses that it listens on."""
    with subprocess.Popen([BIN / program, "--log", "warn", *arguments], stdout=subprocess.PIPE, text=True) as process:
        try:
            yield pathlib.Path(f"/proc/{process.pid}"), *re.findall(r"127[.\d]+:\d+", process.stdout.readline())
        finally:
            process.terminate()


def cpu_seconds(process):
    fields = (process / "stat").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def memory_mib(process):
    return int(re.search(r"VmRSS:\s+(\d+)", (process / "status").read_text())[1]) / 1024


def measure(services, folder):
    (folder / "fleet.yaml").write_text(fleet_file(services))
    flags = ["--config", folder / "fleet.yaml", "--listen", ANY_PORT, "--http", ANY_PORT]
    with running("control-plane", *flags) as (control_plane, grpc, _):
        flags = ["--pop", "fra1", "--listen", ANY_PORT, "--admin", ANY_PORT, "--state-dir", folder / "state"]
        with running("gateway-agent", "--control-plane", f"http://{grpc}", *flags) as (agent, _, admin):
            time.sleep(SETTLE_SECONDS)
            # Fails unless the agent has its configuration.
            urllib.request.urlopen(f"http://{admin}/readyz").close()
            before = {process: cpu_seconds(process) for process in (control_plane, agent)}
            time.sleep(SECONDS)
            metrics = len(urllib.request.urlopen(f"http://{admin}/metrics").read())
            costs = [
                f"{(cpu_seconds(process) - spent) / SECONDS * 100:.1f} %, {memory_mib(process):.0f} MiB"
                for process, spent in before.items()
            ]
            print(f"| {services:,} | {' | '.join(costs)} | {metrics / 1024:,.0f} KiB |", flush=True)


print("| services | control plane | agent | its `/metrics` |\n|---|---|---|---|")
for count in sys.argv[1:] or [100, 1000, 10_000]:
    with tempfile.TemporaryDirectory() as temporary:
        measure(int(count), pathlib.Path(temporary))
