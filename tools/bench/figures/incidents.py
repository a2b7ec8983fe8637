"""Runs an incident through several kinds of gateway at once, each with real processes and its own backends."""

import asyncio
import statistics
import subprocess
from dataclasses import dataclass
from http import HTTPStatus

from . import gateways
from .processes import Processes
from .traffic import WORK_SECONDS, Clients, Endpoint, Outcome

UNLIMITED_WORKERS = 10_000
SIMULATED_SEEDS = 3


@dataclass
class Incident:
    """A calm period, after which the request rate changes or the first endpoint responds only with 500."""

    gateways: int
    endpoints: int
    """The number of endpoints in each region."""
    workers: tuple[int, ...]
    """The number of workers of an endpoint in each region. Empty for one region that cannot be overloaded."""
    calm_rate: float
    calm_seconds: float
    rate: float
    seconds: float
    breaks: bool
    has_health_check: bool = False
    times: int = 1
    """How often the calm period and the incident happen."""

    def capacity(self, region: int) -> float:
        return self.endpoints * self.workers[region] / WORK_SECONDS


@dataclass
class Result:
    """What happened after the calm period."""

    outcomes: list[Outcome]
    reached_broken: int
    calm: list[Outcome]

    def failed(self) -> int:
        return sum(not outcome.is_served for outcome in self.outcomes)

    def share_served(self, priority: str = "") -> float:
        served = [outcome.is_served for outcome in self.outcomes if priority in ("", outcome.priority)]
        return sum(served) / max(len(served), 1)

    def p99_seconds(self, priority: str = "") -> float:
        return p99([one.seconds for one in self.outcomes if one.is_served and priority in ("", one.priority)])

    def mean_wait_for_503(self) -> float:
        waits = [outcome.seconds for outcome in self.outcomes if outcome.status == HTTPStatus.SERVICE_UNAVAILABLE]
        return statistics.fmean(waits) if waits else float("nan")


def p99(values: list[float]) -> float:
    return sorted(values)[len(values) * 99 // 100] if values else float("nan")


async def run(incident: Incident, kinds: list[str]) -> list[dict[str, Result]]:
    """Returns the results of each repetition of the incident."""
    with Processes() as processes:

        async def prepare(kind: str) -> tuple[Clients, Endpoint]:
            sizes = incident.workers or (UNLIMITED_WORKERS,)
            regions = [[Endpoint(workers) for _ in range(incident.endpoints)] for workers in sizes]
            ports = [[await endpoint.listen(processes) for endpoint in region] for region in regions]
            setup = gateways.Setup(
                ports, incident.gateways, workers=incident.workers, has_health_check=incident.has_health_check
            )
            # The endpoints must respond to health checks while the gateways start.
            servers = await asyncio.to_thread(gateways.start, kind, processes, setup)
            clients = Clients([server.port for server in servers])
            processes.callback(clients.close)
            return clients, regions[0][0]

        async def play(clients: Clients, first: Endpoint) -> Result:
            first.is_broken, first.errors = False, 0
            calm = await clients.send(incident.calm_rate, incident.calm_seconds)
            first.is_broken = incident.breaks
            calls = await clients.send(incident.rate, incident.seconds)
            return Result(await asyncio.gather(*calls), first.errors, await asyncio.gather(*calm))

        sides = [await prepare(kind) for kind in kinds]
        return [
            dict(zip(kinds, await asyncio.gather(*(play(*side) for side in sides)), strict=True))
            for _ in range(incident.times)
        ]


def simulate(incident: Incident, kind: str, sizes: list[int]) -> dict[int, float]:
    """Returns the mean number of requests that reach one broken endpoint in the simulator, for each fleet size."""
    scenario = f"""pod regions=1 far=0 requests=even pops={gateways.POPS} endpoints={incident.endpoints}
        rate={incident.rate} deadline={gateways.TIMEOUT_SECONDS}
        warm={incident.calm_seconds} end={incident.calm_seconds + incident.seconds}"""
    flags = f"--side {kind.lower()} --seeds {SIMULATED_SEEDS} --fleets {','.join(f'{size}x1' for size in sizes)}"
    said = subprocess.check_output([gateways.program("worlds"), "sizes", *scenario.split(), *flags.split()], text=True)
    reached = [int(line.split()[4]) / SIMULATED_SEEDS for line in said.splitlines()[1:]]
    return dict(zip(sizes, reached, strict=True))
