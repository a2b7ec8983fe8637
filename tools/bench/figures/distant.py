"""Runs many services on three replicas at different distances from Redis, each with one agent."""

import asyncio
import contextlib
import json
import sys
import time
import urllib.request

from .gateways import TIMEOUT_SECONDS, program
from .processes import HOST, Processes, Server

ROUND_TRIPS = (0.0, 0.035, 0.07)
REGIONS = ("east", "west")
ENDPOINTS = 3
WORK_SECONDS = 0.02


class Link:
    """Relays connections to a port, adds a round-trip time, and counts the bytes."""

    def __init__(self, to: int, round_trip: float = 0) -> None:
        self.to, self.delay = to, round_trip / 2
        self.bytes = {"up": 0, "down": 0}

    async def listen(self) -> int:
        return int((await asyncio.start_server(self.relay, HOST, 0)).sockets[0].getsockname()[1])

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.CancelledError):
            far_reader, far_writer = await asyncio.open_connection(HOST, self.to)
            await asyncio.gather(self.carry(reader, far_writer, "up"), self.carry(far_reader, writer, "down"))

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: str) -> None:
        with contextlib.closing(writer):
            while data := await reader.read(1 << 20):
                self.bytes[direction] += len(data)
                asyncio.get_running_loop().call_later(self.delay, writer.write, data)


class Region:
    """The endpoints of all services in one region."""

    def __init__(self) -> None:
        self.status: int | None = 200
        """The status of every response, or None if the region hangs."""

    async def listen(self) -> list[str]:
        servers = [await asyncio.start_server(self.serve, HOST, 0, backlog=4096) for _ in range(ENDPOINTS)]
        return [f"http://{HOST}:{server.sockets[0].getsockname()[1]}" for server in servers]

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while await reader.readuntil(b"\r\n\r\n"):
                if status := self.status:
                    await asyncio.sleep(WORK_SECONDS)
                    writer.write(f"HTTP/1.1 {status} Done\r\ncontent-length: 0\r\n\r\n".encode())


class Fleet:
    def __init__(self, processes: Processes, services: int) -> None:
        self.processes, self.services = processes, services
        self.regions = {name: Region() for name in REGIONS}
        self.to_store: list[Link] = []
        self.to_replicas: list[Link] = []
        self.replicas: list[Server] = []
        self.agents: list[Server] = []
        self.admin_ports: list[int] = []

    async def start(self) -> None:
        backends = {name: {"endpoints": await region.listen()} for name, region in self.regions.items()}
        services = {
            f"s{nth}": {"routes": [{"path_prefix": f"/{nth}/"}], "backends": backends} for nth in range(self.services)
        }
        defaults = {"failover": {"interchangeable": True}, "timeouts": {"total": f"{TIMEOUT_SECONDS}s"}}
        fleet = {"pops": {"pop": {"region_order": REGIONS}}, "defaults": defaults, "services": services}
        file = self.processes.write("fleet.json", json.dumps(fleet))
        redis = await self.run("redis-server", "--bind", HOST, "--dir", self.processes.folder, "--port", "{}")
        for round_trip in ROUND_TRIPS:
            self.to_store.append(Link(redis.port, round_trip))
            store = f"redis://{HOST}:{await self.to_store[-1].listen()}"
            flags = ["--config", file, "--store", store, "--http", f"{HOST}:0", "--listen", HOST + ":{}"]
            self.replicas.append(await self.run(program("control-plane"), *flags))
            self.to_replicas.append(Link(self.replicas[-1].port))
            self.admin_ports.append(self.processes.free_port())
            replica = f"http://{HOST}:{await self.to_replicas[-1].listen()}"
            flags = ["--control-plane", replica, "--pop", "pop", "--cores", 1, "--listen", HOST + ":{}"]
            self.agents.append(
                await self.run(program("gateway-agent"), *flags, "--admin", f"{HOST}:{self.admin_ports[-1]}")
            )

    async def run(self, *command: object) -> Server:
        """Starts a server on a free port, which replaces `{}` in the command."""
        port = self.processes.free_port()
        server = self.processes.start([str(word).replace("{}", str(port)) for word in command], port)
        await asyncio.to_thread(server.await_port)
        return server

    def totals(self) -> dict[str, float]:
        return {
            "store": sum(sum(link.bytes.values()) for link in self.to_store),
            "reports": sum(link.bytes["up"] for link in self.to_replicas) / len(self.agents),
            "agent": sum(agent.cpu_seconds() for agent in self.agents) / len(self.agents),
            "replica": sum(replica.cpu_seconds() for replica in self.replicas) / len(self.replicas),
        }

    async def rates(self, seconds: float) -> dict[str, float]:
        before, began = self.totals(), time.monotonic()
        await asyncio.sleep(seconds)
        return {name: (total - before[name]) / (time.monotonic() - began) for name, total in self.totals().items()}

    def openings(self, agent: int) -> list[float]:
        """Returns the Unix times at which each breaker first opened at an agent."""
        with urllib.request.urlopen(f"http://{HOST}:{self.admin_ports[agent]}/state") as page:
            backends = json.load(page)["backends"]
        opened = [[one for one in backend["changes"] if one["to"] == "OPEN"] for backend in backends]
        return [min(one["unix_ms"] for one in changes) / 1000 for changes in opened if changes]

    def series(self) -> int:
        with urllib.request.urlopen(f"http://{HOST}:{self.admin_ports[0]}/metrics") as page:
            return sum(not line.startswith(b"#") for line in page)

    async def start_command(self, *words: str) -> asyncio.subprocess.Process:
        """Sends a command to the most distant replica."""
        flags = ["--control-plane", f"http://{HOST}:{self.replicas[-1].port}", "--reason", "benchmark"]
        pipe = asyncio.subprocess.PIPE
        return await asyncio.create_subprocess_exec(program("rampctl"), *words, *flags, stdout=pipe, stderr=pipe)

    async def time_command(self, *words: str) -> float:
        began, command = time.monotonic(), await self.start_command(*words)
        _, errors = await command.communicate()
        if command.returncode:
            sys.exit(f"rampctl {words[0]} failed:\n{errors.decode()}")
        return time.monotonic() - began
