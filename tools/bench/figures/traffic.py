"""The clients and the backend endpoints of the incidents. Every kind of gateway gets the same requests."""

import asyncio
import contextlib
import random
import re
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus

from .gateways import TIMEOUT_SECONDS
from .processes import HOST

METHODS = {"GET": 0.8, "POST": 0.2}
PRIORITIES = {"CRITICAL": 0.2, "NORMAL": 0.5, "LOW": 0.3}
# The work for a request varies evenly by half of this mean, in both directions.
WORK_SECONDS = 0.1

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Endpoint:
    """A server with a fixed number of workers and an unbounded queue. It does not notice that a client has left."""

    def __init__(self, workers: int) -> None:
        self.workers = asyncio.Semaphore(workers)
        self.dice = random.Random(0)
        self.is_broken = False
        self.errors = 0

    async def listen(self, stack: contextlib.ExitStack) -> int:
        server = await asyncio.start_server(self.serve, HOST, 0, backlog=4096)
        stack.callback(server.close)
        return int(server.sockets[0].getsockname()[1])

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                is_check = (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET /health")
                status = b"500 Broken" if self.is_broken else b"200 OK"
                if self.is_broken:
                    self.errors += not is_check
                elif not is_check:
                    async with self.workers:
                        await asyncio.sleep(WORK_SECONDS * self.dice.uniform(0.5, 1.5))
                writer.write(b"HTTP/1.1 " + status + b"\r\ncontent-length: 0\r\n\r\n")


@dataclass
class Outcome:
    priority: str
    status: int
    """The response's status, or 0 if none arrived in time."""
    seconds: float
    lag: float
    """How late the request was sent, in seconds, because this machine was busy."""

    @property
    def is_served(self) -> bool:
        return self.status == HTTPStatus.OK


class Clients:
    """Sends requests at random times to random gateways, without waiting for earlier responses."""

    def __init__(self, ports: list[int], path: Callable[[], str] = lambda: "/cart") -> None:
        self.ports = ports
        self.path = path
        self.idle: defaultdict[int, list[Connection]] = defaultdict(list)
        self.dice = random.Random(1)

    async def status(self, port: int, request: str) -> int:
        idle = self.idle[port]
        while idle and idle[-1][0].at_eof():
            idle.pop()[1].close()
        reader, writer = idle.pop() if idle else await asyncio.open_connection(HOST, port)
        with contextlib.ExitStack() as unfinished:
            unfinished.callback(writer.close)
            writer.write(request.encode())
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            if (length := re.search(rb"\ncontent-length: *(\d+)", head)) and b"\nconnection: close" not in head:
                await reader.readexactly(int(length[1]))
                idle.append((reader, writer))
                unfinished.pop_all()
        return int(head.split()[1])

    async def call(self, port: int, method: str, priority: str, due: float) -> Outcome:
        request = f"{method} {self.path()} HTTP/1.1\r\nhost: shop\r\nx-priority: {priority}\r\n"
        request += "content-length: 0\r\n\r\n" if method == "POST" else "\r\n"
        began, status = time.monotonic(), 0
        with contextlib.suppress(OSError, EOFError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                status = await self.status(port, request)
        return Outcome(priority, status, time.monotonic() - began, began - due)

    async def send(self, rate: float, seconds: float) -> list[asyncio.Task[Outcome]]:
        """Sends requests for `seconds`. It returns before the last ones end, so that the next phase has no gap."""
        start, at, calls = time.monotonic(), 0.0, []
        while (at := at + self.dice.expovariate(rate)) < seconds:
            if (early := start + at - time.monotonic()) > 0:
                await asyncio.sleep(early)
            port = self.ports[int(self.dice.random() * len(self.ports))]
            method, priority = (self.dice.choices(list(of), list(of.values()))[0] for of in (METHODS, PRIORITIES))
            calls.append(asyncio.create_task(self.call(port, method, priority, start + at)))
        return calls

    def close(self) -> None:
        for connections in self.idle.values():
            for _, writer in connections:
                writer.close()
