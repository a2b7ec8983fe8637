"""Measures the CPU time that gateways need for a 1 KiB response over HTTP/1.1, at their maximum request rate."""

import os
import re
import statistics
import subprocess
import sys
import time
from dataclasses import dataclass

from . import gateways
from .processes import HOST, Processes, Server

# The time for an agent to get its configuration from the control plane.
SETTLE_SECONDS = 2


@dataclass
class Cost:
    """Medians over all rounds. Each ratio compares measurements of the same round."""

    seconds: float
    to_nginx: float
    two_threads_to_one: float


def seconds_per_request(server: Server, load_cores: str, *flags: str) -> float:
    before = server.cpu_seconds()
    load = ["taskset", "-c", load_cores, "wrk", "-t1", "-c64", "-d1", *flags, f"http://{HOST}:{server.port}/cart"]
    said = subprocess.check_output(load, text=True)
    served = re.search(r"([1-9]\d*) requests in", said)
    if not served or "Non-2xx" in said:
        sys.exit(f"Requests to {server.process.args!r} failed:\n{said}")
    return (server.cpu_seconds() - before) / int(served[1])


def measure(rounds: int) -> dict[str, Cost]:
    """Lets the gateways take turns, so that a change in the machine's speed affects all of them."""
    cores = [str(core) for core in sorted(os.sched_getaffinity(0))]
    if len(cores) < 2:
        sys.exit("Measuring CPU time needs two cores.")
    # With only two cores, two threads share one of them with the load. The single thread that they are compared
    # with may then do so too.
    load_cores, pair = ",".join(cores[2:] or cores[1:]), ",".join(cores[:2])
    placements = {"alone": (1, cores[0]), "one": (1, pair), "two": (2, pair)}
    with Processes() as processes:
        backend = gateways.nginx_server(processes, f"return 200 {'a' * 1024};", cores=load_cores)
        backend.await_port()
        servers = {
            (kind, name): gateways.start(kind, processes, gateways.Setup([[backend.port]], 1, *placement))[0]
            for name, placement in placements.items()
            for kind in gateways.KINDS
        }
        time.sleep(SETTLE_SECONDS)
        turns = [{key: seconds_per_request(servers[key], load_cores) for key in servers} for _ in range(rounds + 1)]
    # The first round only warms up.
    del turns[0]
    return {
        kind: Cost(
            statistics.median(turn[kind, "alone"] for turn in turns),
            statistics.median(turn[kind, "alone"] / turn["nginx", "alone"] for turn in turns),
            statistics.median(turn[kind, "two"] / turn[kind, "one"] for turn in turns),
        )
        for kind in gateways.KINDS
    }


def with_services(counts: list[int], rounds: int) -> dict[int, tuple[float, float]]:
    """Returns the agent's CPU time per request and its ratio to nginx's, for each number of busy services."""
    core, *others = [str(core) for core in sorted(os.sched_getaffinity(0))]
    load_cores = ",".join(others)
    with Processes() as processes:
        backend = gateways.nginx_server(processes, f"return 200 {'a' * 1024};", cores=load_cores)
        backend.await_port()
        sides = {}
        for count in counts:
            paths = f"function request() return wrk.format(nil, '/' .. math.random(0, {count - 1}) .. '/cart') end"
            flags = ["-s", str(processes.write(f"{count}.lua", paths))]
            setup = gateways.Setup([[backend.port]], cores=core, services=count)
            for kind in ("Rampmeter", "nginx"):
                sides[kind, count] = gateways.start(kind, processes, setup)[0], flags
        time.sleep(SETTLE_SECONDS)
        turns = [
            {key: seconds_per_request(server, load_cores, *flags) for key, (server, flags) in sides.items()}
            for _ in range(rounds + 1)
        ][1:]
    return {
        count: (
            statistics.median(turn["Rampmeter", count] for turn in turns),
            statistics.median(turn["Rampmeter", count] / turn["nginx", count] for turn in turns),
        )
        for count in counts
    }
