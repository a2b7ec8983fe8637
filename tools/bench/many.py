#!/usr/bin/env python3
"""Measures a fleet with many active services and distant replicas, and the agent's CPU time beside nginx's.

    cargo build --profile dist && tools/bench/many.py [SERVICES]

RAMPMETER_BIN names another folder of programs, and AGENT another agent.
"""

import asyncio
import random
import resource
import signal
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from figures import cpu
from figures.distant import Fleet
from figures.processes import Processes
from figures.traffic import Clients, Outcome

SERVICES = int(sys.argv[1]) if len(sys.argv) > 1 else 300
# Each agent sends one request per second to each service, at random times.
RATE = SERVICES
WARM_SECONDS = 20
OUTAGE_SECONDS = 30
DICE = random.Random(1)


def row(name: str, value: str) -> None:
    print(f"| {name} | {value} |", flush=True)


async def send(fleet: Fleet, seconds: float) -> list[Outcome]:
    """Sends requests through all agents, and returns the outcomes at the most distant one."""

    def path() -> str:
        return f"/{DICE.randrange(SERVICES)}/items/{DICE.randrange(1_000_000)}"

    clients = [Clients([agent.port], path) for agent in fleet.agents]
    for nth, one in enumerate(clients):
        one.dice.seed(nth)
    try:
        calls = await asyncio.gather(*(one.send(RATE, seconds) for one in clients))
        return await asyncio.gather(*calls[-1])
    finally:
        for one in clients:
            one.close()


@asynccontextmanager
async def started() -> AsyncIterator[Fleet]:
    with Processes() as processes:
        fleet = Fleet(processes, SERVICES)
        await fleet.start()
        await asyncio.sleep(cpu.SETTLE_SECONDS)
        yield fleet


async def calm_and_hang() -> None:
    async with started() as fleet:
        clients = Clients([fleet.agents[0].port])
        for nth in range(10):
            await clients.status(fleet.agents[0].port, f"GET /{nth}/ HTTP/1.1\r\nhost: shop\r\n\r\n")
        await asyncio.sleep(1)
        row("Series of an agent that uses ten services", f"{fleet.series():,}")
        traffic = asyncio.create_task(send(fleet, 3600))
        await asyncio.sleep(WARM_SECONDS)
        calm = await fleet.rates(10)
        row("An agent's CPU", f"{calm['agent']:.1%}")
        row("An agent's reports", f"{calm['reports'] / 1e3:.1f} kB/s")
        row("A replica's CPU", f"{calm['replica']:.1%}")
        row("Redis traffic when all is well", f"{calm['store'] / 1e6:.2f} MB/s")
        fleet.regions["east"].status = None
        row("Redis traffic while a region hangs", f"{(await fleet.rates(15))['store'] / 1e6:.2f} MB/s")
        traffic.cancel()


async def outage() -> None:
    async with started() as fleet:
        await send(fleet, WARM_SECONDS)
        fleet.regions["east"].status = 500
        began = time.time()
        late = (await send(fleet, OUTAGE_SECONDS))[RATE * 20 :]
        opened = [fleet.openings(nth) for nth in range(len(fleet.agents))]
        last = max(max(times, default=time.time()) for times in opened) - began
        row(f"A region responds with 500: every agent has {min(map(len, opened))} open breakers after", f"{last:.1f} s")
        failed = sum(not outcome.is_served for outcome in late) / len(late)
        row("Requests of the most distant agent that still fail after 20 s", f"{failed:.1%}")


async def commands() -> None:
    async with started() as fleet:
        traffic = asyncio.create_task(send(fleet, 3600))
        await asyncio.sleep(10)
        drill = await fleet.start_command("drill", "failover", "--all-services", "--region", "east", "--for", "5m")
        await asyncio.sleep(10)
        began = time.monotonic()
        drill.send_signal(signal.SIGINT)
        await drill.communicate()
        row("Stopping a drill of a whole region", f"{time.monotonic() - began:.1f} s")
        row("`rampctl drain`", f"{await fleet.time_command('drain', 'east', '--for', '1h', '--break-glass'):.1f} s")
        traffic.cancel()


def main() -> None:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    print(f"| {SERVICES} services | |\n|---|---|")
    for part in (calm_and_hang, outage, commands):
        asyncio.run(part())
    for count, (seconds, ratio) in cpu.with_services([1, SERVICES], rounds=7).items():
        row(f"CPU per request at full load, with {count} busy", f"{seconds * 1e6:.1f} µs, {ratio:.2f} of nginx's")


main()
