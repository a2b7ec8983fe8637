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

from figures import cpu, gateways
from figures.distant import Fleet, Region
from figures.processes import Processes, Server
from figures.traffic import Clients, Outcome

SERVICES = int(sys.argv[1]) if len(sys.argv) > 1 else 300
# Each agent sends one request per second to each service, at random times.
RATE = SERVICES
WARM_SECONDS = 20
OUTAGE_SECONDS = 30
DICE = random.Random(1)
MOST_DELAY_SECONDS = 0.5
DELAYS: list[float] = []


def row(name: str, value: str) -> None:
    """Prints a result, unless this program was held up since the previous one. It also relays the fleet's traffic."""
    if max(DELAYS, default=0) > MOST_DELAY_SECONDS:
        value = "not measured, because this machine is too slow"
    DELAYS.clear()
    print(f"| {name} | {value} |", flush=True)


async def note_delays() -> None:
    while True:
        due = time.monotonic() + 0.1
        await asyncio.sleep(0.1)
        DELAYS.append(time.monotonic() - due)


async def send(servers: list[Server], seconds: float) -> list[Outcome]:
    """Sends requests through each gateway, and returns the outcomes at the last one."""

    def path() -> str:
        return f"/{DICE.randrange(SERVICES)}/items/{DICE.randrange(1_000_000)}"

    clients = [Clients([server.port], path) for server in servers]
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
        watch = asyncio.create_task(note_delays())
        yield fleet
        watch.cancel()


async def calm_and_hang() -> None:
    async with started() as fleet:
        clients = Clients([fleet.agents[0].port])
        for nth in range(10):
            await clients.status(fleet.agents[0].port, f"GET /{nth}/ HTTP/1.1\r\nhost: shop\r\n\r\n")
        await asyncio.sleep(1)
        row("Series of an agent that uses ten services", f"{fleet.series():,}")
        traffic = asyncio.create_task(send(fleet.agents, 3600))
        await asyncio.sleep(WARM_SECONDS)
        calm = await fleet.rates(10)
        row("An agent's CPU", f"{calm['agent']:.1%}")
        row("An agent's reports", f"{calm['reports'] / 1e3:.1f} kB/s")
        row("A replica's CPU", f"{calm['replica']:.1%}")
        row("Redis traffic when all is well", f"{calm['store'] / 1e6:.2f} MB/s")
        fleet.regions["east"].status = None
        row("Redis traffic while a region hangs", f"{(await fleet.rates(15))['store'] / 1e6:.2f} MB/s")
        traffic.cancel()


async def nginx() -> None:
    with Processes() as processes:
        ports = [int(url.rpartition(":")[2]) for url in await Region().listen()]
        servers = gateways.start("nginx", processes, gateways.Setup([ports], services=SERVICES))
        before = servers[0].cpu_seconds()
        await send(servers, WARM_SECONDS)
        row("nginx's CPU with one agent's requests", f"{(servers[0].cpu_seconds() - before) / WARM_SECONDS:.1%}")


async def outage() -> None:
    async with started() as fleet:
        await send(fleet.agents, WARM_SECONDS)
        fleet.regions["east"].status = 500
        began = time.time()
        late = (await send(fleet.agents, OUTAGE_SECONDS))[RATE * 20 :]
        opened = [fleet.openings(nth) for nth in range(len(fleet.agents))]
        last = max(max(times, default=time.time()) for times in opened) - began
        failed = sum(not outcome.is_served for outcome in late) / len(late)
        row(
            "A region responds with 500",
            f"every agent has {min(map(len, opened))} open breakers after {last:.1f} s, "
            f"and {failed:.1%} of the most distant agent's requests still fail after 20 s",
        )


async def commands() -> None:
    async with started() as fleet:
        traffic = asyncio.create_task(send(fleet.agents, 3600))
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
    for part in (calm_and_hang, nginx, outage, commands):
        asyncio.run(part())
    for count, (seconds, ratio) in cpu.with_services([1, SERVICES], rounds=7).items():
        row(f"CPU per request at full load, with {count} busy", f"{seconds * 1e6:.1f} µs, {ratio:.2f} of nginx's")


main()
