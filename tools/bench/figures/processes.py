"""Starts and stops the measured programs, and reads their CPU time."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

HOST = "127.0.0.1"
# A whole fleet starts at the same time, on as few as two cores.
START_SECONDS = 60


@dataclass
class Server:
    """A process group that listens on `port`."""

    process: subprocess.Popen[bytes]
    port: int
    log: Path

    def await_port(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError), socket.create_connection((HOST, self.port)):
                return
            time.sleep(0.05)
        sys.exit(f"{self.process.args!r} did not start:\n{self.log.read_text()}")

    def cpu_seconds(self) -> float:
        """Returns the CPU time of the whole group, because nginx's workers are separate processes."""
        ticks = 0
        for file in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                fields = file.read_text().rpartition(")")[2].split()
                if int(fields[2]) == self.process.pid:
                    ticks += int(fields[11]) + int(fields[12])
        return ticks / os.sysconf("SC_CLK_TCK")

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Processes(contextlib.ExitStack):
    """Owns servers and their files, and removes them when the context exits."""

    def __enter__(self) -> Self:
        super().__enter__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="rampmeter-results-")))
        # Ports below the kernel's range for outgoing connections stay free until their server has started.
        self.ports = iter(range(20_000, 30_000))
        return self

    def free_port(self) -> int:
        for port in self.ports:
            with contextlib.suppress(OSError), socket.create_server((HOST, port)):
                return port
        sys.exit("No port is free.")

    def write(self, name: str, text: str) -> Path:
        (self.folder / name).write_text(text)
        return self.folder / name

    def start(self, command: Sequence[object], port: int, cores: str = "") -> Server:
        """Starts a server without waiting for it. `cores` is a list for `taskset`."""
        log = self.folder / f"{port}.log"
        words = (["taskset", "-c", cores] if cores else []) + [str(word) for word in command]
        with log.open("wb") as output:
            server = Server(subprocess.Popen(words, stdout=output, stderr=output, process_group=0), port, log)
        self.callback(server.kill)
        return server
