#!/usr/bin/env python3
"""Measures the results in the README, and prints them as a Markdown table. It takes about ten minutes.

    cargo build --profile dist && cargo build --profile dist -p simulator && tools/bench/results.py

It needs an otherwise idle machine with two cores, and wrk, Redis, nginx, haproxy and Envoy. Set ENVOY to the path of
Envoy, AGENT to measure another agent, such as the one that tools/bench/pgo.sh builds, and RAMPMETER_BIN to take Rampmeter's
programs from another directory. tools/bench/figures/gateways.py has the settings of every gateway.
"""

import argparse
import asyncio
import gc
import math
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeVar

from figures import cpu, gateways, incidents, plot
from figures.incidents import Incident, Result

ROOT = Path(__file__).resolve().parents[2]
# Larger fleets of both kinds do not run on time on two cores.
REAL_SIZES = [2, 10, 30]
SIMULATED_SIZES = [2, 10, 20, 30, 50, 75, 100]
CPU_ROUNDS = 11
# A run is invalid if a hundredth of its requests were sent later than this many seconds.
MOST_LAG = 0.05

BAD_ENDPOINT = Incident(
    gateways=2, endpoints=6, workers=(), calm_rate=300, calm_seconds=15, rate=300, seconds=20, breaks=True
)
OVERLOAD = Incident(
    gateways=4, endpoints=1, workers=(20,), calm_rate=100, calm_seconds=30, rate=400, seconds=40, breaks=False, times=3
)
OUTAGE = Incident(
    gateways=4,
    endpoints=1,
    workers=(40, 16),
    calm_rate=240,
    calm_seconds=30,
    rate=240,
    seconds=30,
    breaks=True,
    has_health_check=True,
)

Figure = TypeVar("Figure")


@dataclass
class Report:
    """Runs the measurements, and collects the table's rows and the remarks below it."""

    is_quick: bool
    plot_file: Path
    rows: list[list[str]] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)

    def heading(self, title: str) -> None:
        self.rows.append([f"**{title}**", *("" for _ in gateways.KINDS)])

    def row(self, title: str, results: Mapping[str, Figure], cell: Callable[[Figure], str]) -> None:
        self.rows.append([title, *(cell(results[kind]) if kind in results else "" for kind in gateways.KINDS)])

    def timed(self, incident: Incident) -> Incident:
        return replace(incident, calm_seconds=6, seconds=6) if self.is_quick else incident

    def run(self, name: str, incident: Incident, kinds: list[str]) -> list[dict[str, Result]]:
        print(f"Running {name} with {incident.gateways} gateways.", file=sys.stderr)
        # A collection would delay the clients and the endpoints, and so add to the measured latency.
        gc.collect()
        gc.disable()
        repetitions = asyncio.run(incidents.run(incident, kinds))
        results = [result for repetition in repetitions for result in repetition.items()]
        lag = incidents.p99([outcome.lag for _, result in results for outcome in result.outcomes])
        if lag > MOST_LAG:
            where = f"{name} with {incident.gateways} gateways"
            self.remarks.append(f"**Do not publish {where}: requests were sent {lag * 1e3:.0f} ms late.**")
        for kind, result in results:
            if lost := sum(not outcome.is_served for outcome in result.calm):
                self.remarks.append(f"{kind} failed {lost} of {len(result.calm):,} requests before {name}.")
        return repetitions

    def endpoint(self) -> None:
        incident, kinds = self.timed(BAD_ENDPOINT), ["Rampmeter", "Envoy"]
        sizes = REAL_SIZES[:2] if self.is_quick else REAL_SIZES
        runs = {size: self.run("the broken endpoint", replace(incident, gateways=size), kinds)[0] for size in sizes}
        real = {kind: {size: run[kind].reached_broken for size, run in runs.items()} for kind in kinds}
        fleets = SIMULATED_SIZES[::3] if self.is_quick else SIMULATED_SIZES
        simulated = {kind: incidents.simulate(incident, kind, fleets) for kind in kinds}
        scenario = (
            f"One of {incident.endpoints} endpoints responds with 500 for {incident.seconds} s, "
            f"at {incident.rate} requests/s"
        )
        self.heading(scenario)
        for size in sizes[0], sizes[-1]:
            self.row(f"Requests that reach it, with {size} gateways", runs[size], lambda run: f"{run.reached_broken}")
        title = f"Requests that reach it, with {fleets[-1]} gateways (simulated)"
        self.row(title, simulated, lambda curve: f"{curve[fleets[-1]]:.0f}")
        title = f"Requests that fail despite retries, with {sizes[-1]} gateways"
        self.row(title, runs[sizes[-1]], lambda run: f"{run.failed()}")
        source = f"Commit {commit()}. Real points are single runs, and simulated ones are means of"
        picture = plot.draw(real, simulated, f"{scenario}.", f"{source} {incidents.SIMULATED_SEEDS} runs.")
        self.plot_file.parent.mkdir(parents=True, exist_ok=True)
        self.plot_file.write_text(picture)
        print(f"Wrote {self.plot_file}.\nReal: {real}\nSimulated: {simulated}", file=sys.stderr)

    def shortage(self, name: str, incident: Incident, title: str) -> None:
        first, *later = self.run(name, incident, ["Rampmeter", "Envoy", "HAProxy"])
        self.service(title, first)
        if later:
            self.service(f"The last of {incident.times} such overloads, {incident.calm_seconds} s apart", later[-1])

    def service(self, title: str, results: dict[str, Result]) -> None:
        self.heading(title)
        self.row("Requests served", results, lambda run: f"{run.share_served():.0%}")
        self.row("Critical requests served", results, lambda run: f"{run.share_served('CRITICAL'):.0%}")
        self.row("p99 latency of served requests", results, lambda run: milliseconds(run.p99_seconds()))
        self.row("p99 latency of critical requests", results, lambda run: milliseconds(run.p99_seconds("CRITICAL")))
        self.row("Mean wait for a 503", results, lambda run: milliseconds(run.mean_wait_for_503()))

    def overload(self) -> None:
        incident = self.timed(OVERLOAD)
        title = f"A backend gets {incident.rate / incident.capacity(0):.0%} of its capacity for {incident.seconds} s"
        self.shortage("the overload", incident, title)

    def outage(self) -> None:
        incident = self.timed(OUTAGE)
        share = incident.capacity(1) / incident.rate
        title = f"A region fails for {incident.seconds} s, and the standby has room for {share:.0%} of its requests"
        self.shortage("the outage", incident, title)

    def cpu(self) -> None:
        print("Measuring CPU time.", file=sys.stderr)
        costs = cpu.measure(1 if self.is_quick else CPU_ROUNDS)
        self.heading("CPU time to proxy a 1 KiB response")
        self.row("With one thread", costs, lambda cost: f"{cost.seconds * 1e6:.1f} µs")
        self.row("Relative to nginx", costs, lambda cost: f"{cost.to_nginx:.2f}")
        self.row("With two threads, relative to one", costs, lambda cost: f"{cost.two_threads_to_one:.2f}")

    def markdown(self) -> str:
        lines = [["Measurement", *gateways.KINDS], ["---"] * (1 + len(gateways.KINDS)), *self.rows]
        return "\n\n".join(["\n".join(f"| {' | '.join(line)} |" for line in lines), *self.remarks])


PARTS = {"endpoint": Report.endpoint, "overload": Report.overload, "outage": Report.outage, "cpu": Report.cpu}


def milliseconds(seconds: float) -> str:
    return "none" if math.isnan(seconds) else f"{seconds * 1e3:,.0f} ms"


def output_of(*command: str) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=ROOT)
    return done.stdout.strip() if done.returncode == 0 else "unknown"


def commit() -> str:
    return output_of("git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*")


def circumstances() -> str:
    """Names the commit, the machine and the peers' versions."""
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    machine = f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else os.uname().machine})"
    envoy = gateways.program("envoy")
    commands = {"Envoy": (envoy, "--version"), "HAProxy": ("haproxy", "-v"), "nginx": ("nginx", "-v")}
    found = {name: re.search(r"[ /](\d+\.\d+)\.\d+", output_of(*command)) for name, command in commands.items()}
    peers = ", ".join(f"{name} {version[1]}" if version else name for name, version in found.items())
    return f"Measured at commit {commit()} on {machine}, beside {peers}."


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"one of {', '.join(PARTS)}; all by default")
    parser.add_argument("--quick", action="store_true", help="only check that the measurements work")
    parser.add_argument("--plot", type=Path, default=ROOT / "target/fleet-size.svg", help="where to write the plot")
    arguments = parser.parse_args()
    parts = arguments.parts or list(PARTS)
    if unknown := set(parts) - set(PARTS):
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")

    os.environ["PATH"] += ":/usr/sbin"
    named = ["control-plane", "gateway-agent", "envoy", *(["worlds"] if "endpoint" in parts else [])]
    needed = [*map(gateways.program, named), "redis-server", "haproxy", "nginx", "wrk", "taskset"]
    if missing := [name for name in needed if not shutil.which(name)]:
        sys.exit(f"These programs are missing: {', '.join(missing)}. See --help.")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    # Stop the servers on SIGTERM too.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

    report = Report(arguments.quick, arguments.plot, remarks=[circumstances()])
    if arguments.quick:
        report.remarks.append("**Do not publish these figures: the runs were shortened.**")
    try:
        for part in parts:
            PARTS[part](report)
    finally:
        print(report.markdown())


if __name__ == "__main__":
    main()
