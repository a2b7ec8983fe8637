#!/usr/bin/env python3
"""Fails a region with 40 services, and counts each service's failed requests behind four agents and four Envoys.

    cargo build --profile dist && bench/regions.py 500|hang [SECONDS]

The Envoys use outlier detection. The script also compares the estimates of `rampctl survive` and `rampctl shadow`
with the outcome. Set ENVOY to the path of Envoy, and RAMPMETER_BIN to use Rampmeter executables from another directory.
"""

import asyncio
import contextlib
import json
import os
import random
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

import built

BIN = Path(os.environ.get("RAMPMETER_BIN") or built.programs())
HOST = "127.0.0.1"
REGIONS = ["us-east", "us-west"]
POPS = ["fra1", "iad1"]
RATES = {f"s{n:02}": 0.05 * 1000 ** (n / 39) for n in range(40)}
# Extra services that get evenly paced traffic, through the agents only: one with a small standby region, one
# without a standby, and one in SHADOW mode with an enforcing twin for comparison.
SPECIAL = {"tight": 36.0, "ledger": 5.0, "shadow": 10.0, "twin": 10.0}
CALM_SECONDS = 40
PATIENCE_SECONDS = 3

Json = dict[str, Any]
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Region:
    """A backend for all services of one region. It responds with 200 until `fault` is set."""

    fault = ""

    async def listen(self) -> int:
        server = await asyncio.start_server(self.serve, HOST, 0, backlog=4096)
        return int(server.sockets[0].getsockname()[1])

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while await reader.readuntil(b"\r\n\r\n"):
                if self.fault != "hang":
                    await asyncio.sleep(0.02)
                    writer.write(f"HTTP/1.1 {self.fault or 200} X\r\ncontent-length: 0\r\n\r\n".encode())


class Callers:
    """Sends requests to the proxies at `ports`, and counts the sent and failed requests of each service."""

    def __init__(self, ports: list[int]) -> None:
        self.ports = ports
        self.idle: defaultdict[int, list[Connection]] = defaultdict(list)
        self.sent: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()

    async def is_served(self, port: int, service: str) -> bool:
        idle = self.idle[port]
        while idle and idle[-1][0].at_eof():
            idle.pop()[1].close()
        reader, writer = idle.pop() if idle else await asyncio.open_connection(HOST, port)
        writer.write(f"GET /{service} HTTP/1.1\r\nhost: shop\r\n\r\n".encode())
        with contextlib.suppress(OSError, EOFError):
            async with asyncio.timeout(PATIENCE_SECONDS):
                header = await reader.readuntil(b"\r\n\r\n")
            if header.startswith(b"HTTP/1.1 200"):
                idle.append((reader, writer))
                return True
        writer.close()
        return False

    async def call(self, port: int, service: str) -> None:
        self.sent[service] += 1
        if not await self.is_served(port, service):
            self.failed[service] += 1

    async def run(self, service: str, rate: float, seconds: float) -> None:
        dice, start, at = random.Random(service), time.monotonic(), 0.0
        async with asyncio.TaskGroup() as calls:
            while (at := at + (1 / rate if service in SPECIAL else dice.expovariate(rate))) < seconds:
                if (early := start + at - time.monotonic()) > 0:
                    await asyncio.sleep(early)
                calls.create_task(self.call(dice.choice(self.ports), service))


def fleet_file(ports: list[int]) -> Json:
    def backends() -> Json:
        return {region: {"endpoints": [f"http://{HOST}:{port}"]} for region, port in zip(REGIONS, ports, strict=True)}

    services: Json = {name: {"routes": [{"path_prefix": f"/{name}"}], "backends": backends()} for name in RATES | SPECIAL}
    services["tight"]["backends"]["us-west"]["capacity_rps"] = 25
    services["shadow"]["breaker"] = {"mode": "SHADOW"}
    del services["ledger"]["backends"]["us-west"]
    return {"pops": {pop: {"region_order": REGIONS} for pop in POPS}, "services": services}


def envoy_file(listen: int, ports: list[int]) -> Json:
    """Returns Envoy's configuration. Outlier detection sees a hang only if the route times out before clients do."""

    def address(port: int) -> Json:
        return {"address": {"socket_address": {"address": HOST, "port_value": port}}}

    def typed(kind: str, **fields: object) -> Json:
        return {"name": kind, "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.filters.{kind}", **fields}}

    endpoints = [{"priority": n, "lb_endpoints": [{"endpoint": address(port)}]} for n, port in enumerate(ports)]
    outliers = {"outlier_detection": {"max_ejection_percent": 50}}
    clusters = [{"name": n, "load_assignment": {"cluster_name": n, "endpoints": endpoints}} | outliers for n in RATES]
    routes = [{"match": {"prefix": f"/{name}"}, "route": {"cluster": name, "timeout": "2s"}} for name in RATES]
    manager = typed(
        "network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="edge",
        http_filters=[typed("http.router.v3.Router")],
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
    )
    listener = address(listen) | {"filter_chains": [{"filters": [manager]}]}
    return {"static_resources": {"listeners": [listener], "clusters": clusters}}


class Processes(contextlib.ExitStack):
    """Starts child processes, and kills them when the context exits."""

    def start(self, *command: str | Path) -> subprocess.Popen[str]:
        process = self.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.callback(process.kill)
        return process

    def ours(self, program: str, *flags: str | Path) -> list[int]:
        """Starts a Rampmeter program, and returns the ports that it listens on."""
        said = self.start(BIN / program, "--log", "error", "--listen", f"{HOST}:0", *flags).stdout
        assert said
        return [int(port) for port in re.findall(rf"{HOST}:(\d+)", said.readline())]

    def envoy(self, ports: list[int]) -> int:
        with socket.create_server((HOST, 0)) as free:
            port: int = free.getsockname()[1]
        flags = ["--disable-hot-restart", "--concurrency", "1", "--log-level", "error"]
        process = self.start(os.environ.get("ENVOY", "envoy"), *flags, "--config-yaml", json.dumps(envoy_file(port, ports)))
        while process.poll() is None:
            with contextlib.suppress(OSError), socket.create_connection((HOST, port)):
                return port
            time.sleep(0.1)
        sys.exit("Envoy did not start")


async def rampctl(url: str, *arguments: str) -> Json:
    command = [str(BIN / "rampctl"), "--control-plane", url, "-o", "json", *arguments]
    return dict(json.loads((await asyncio.to_thread(subprocess.run, command, capture_output=True)).stdout))


async def measure(fault: str, seconds: int, processes: Processes, folder: Path) -> None:
    east = Region()
    ports = [await east.listen(), await Region().listen()]
    (folder / "fleet.yaml").write_text(json.dumps(fleet_file(ports)))
    grpc, http = processes.ours("control-plane", "--config", folder / "fleet.yaml", "--http", f"{HOST}:0")
    url = f"http://{HOST}:{grpc}"
    print(f"control plane {url}, dashboard http://{HOST}:{http}", flush=True)
    agent = ["gateway-agent", "--control-plane", url, "--admin", f"{HOST}:0"]
    ours = Callers([processes.ours(*agent, "--pop", pop, "--state-dir", folder / str(n))[0] for n, pop in enumerate(2 * POPS)])
    envoys = Callers([processes.envoy(ports) for _ in ours.ports])
    async with asyncio.TaskGroup() as load:
        for callers, rates in (ours, RATES | SPECIAL), (envoys, RATES):
            for service, rate in rates.items():
                load.create_task(callers.run(service, rate, CALM_SECONDS + seconds))
        await asyncio.sleep(CALM_SECONDS)
        predicted = await rampctl(url, "survive", "us-east")
        for counts in ours.sent, ours.failed, envoys.failed:
            counts.clear()
        east.fault = fault
        await asyncio.sleep(seconds - 1)
        print((await rampctl(url, "regions"))["regions"][0]["outage"]["summary"])

    print("| requests/s | requests | failed behind agents | behind Envoys |\n|---|---|---|---|")
    for service, rate in RATES.items():
        print(f"| {rate:.2f} | {ours.sent[service]} | {ours.failed[service]} | {envoys.failed[service]} |")
    print("| all |", *(f"{sum(counts[s] for s in RATES)} |" for counts in (ours.sent, ours.failed, envoys.failed)))
    for loss in predicted["services"]:
        if (service := loss["service"]) in SPECIAL:
            print(f"{service}: {ours.failed[service] / seconds:.1f}/s not served; predicted: {loss['now']['summary']}")
    saved = ours.failed["shadow"] - ours.failed["twin"]
    print(f"ENFORCE saved {saved} requests; SHADOW says: {(await rampctl(url, 'shadow'))['summary']}")


if __name__ == "__main__":
    if sys.argv[1:2] not in (["500"], ["hang"]):
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as scratch, Processes() as started:
        asyncio.run(measure(sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else 120, started, Path(scratch)))
