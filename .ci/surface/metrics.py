"""Starts a control plane and an agent, and reads their metrics with the types and labels."""

import re
import shlex
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from facts import Surface

ANY_PORT = "127.0.0.1:0"
# How long to wait for all metrics, in seconds. Some appear only after the first plan, lease or health check.
PATIENCE = 20
# The labels whose values differ between runs. The values of all other labels are part of the public interface.
FREE_LABELS = {"address", "agent", "call", "endpoint", "replica", "version"}
# A fleet file that enables every feature that has its own metrics.
FLEET = """
pops:
  fra1: {region_order: [east, west]}
services:
  pay:
    routes: [{path_prefix: /}]
    backends:
      east: {endpoints: ["URL"], capacity_rps: 1000}
      west: {endpoints: ["URL"], capacity_rps: 1000}
    throttle: {rate: 1000}
    fallback: {stale_if_error: 60s}
    health_check: {path: /}
"""


class Backend(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


def surface(folder: Path, is_complete: Callable[[Surface], bool]) -> Surface:
    """Collects the programs' metrics until `is_complete` returns true or the timeout expires."""
    found: Surface = defaultdict(set)
    with _fleet(folder) as (gateway, pages):
        end = time.monotonic() + PATIENCE
        while not is_complete(found) and time.monotonic() < end:
            _get(gateway, "/")
            for program, address in pages.items():
                for name, fact in of_page(_get(address, "/metrics")):
                    found[f"{program} {name}"].add(fact)
            time.sleep(0.1)
    return dict(found)


def of_page(page: str) -> Iterator[tuple[str, str]]:
    family = ""
    for line in page.splitlines():
        if line.startswith("# TYPE "):
            family, kind = line.split()[2:]
            yield family, f"type: {kind}"
        elif line and not line.startswith("#"):
            yield family, f"sample {re.split('[{ ]', line)[0]}"
            for label, value in re.findall(r'(\w+)="([^"]*)"', line):
                yield family, f"label {label}" + ("" if label in FREE_LABELS else f": {value}")


@contextmanager
def _fleet(folder: Path) -> Iterator[tuple[str, dict[str, str]]]:
    with tempfile.TemporaryDirectory() as work, ThreadingHTTPServer(("127.0.0.1", 0), Backend) as backend:
        threading.Thread(target=backend.serve_forever, daemon=True).start()
        Path(work, "fleet.yaml").write_text(FLEET.replace("URL", f"http://127.0.0.1:{backend.server_port}"))
        plane = ["--config", "fleet.yaml", "--pki", "pki", "--public-metrics", "--listen", ANY_PORT, "--http", ANY_PORT]
        with _running(folder / "control-plane", plane, work) as (grpc, http):
            join = [str(folder / "rampctl"), "--control-plane", f"https://{grpc}", "join", "create", "--pop", "fra1"]
            variables = {"HOME": work, "USER": "ci", "RAMPMETER_LOCAL_PKI": f"{work}/pki"}
            said = subprocess.run(join, env=variables, capture_output=True, text=True)
            if said.returncode:
                raise SystemExit(said.stderr)
            words = shlex.split(said.stdout)
            token = words[words.index("--join") + 1].partition("@")[0]
            agent = ["--join", f"{token}@{grpc}", "--state-dir", "state", "--listen", ANY_PORT, "--admin", ANY_PORT]
            with _running(folder / "gateway-agent", agent, work) as (gateway, admin):
                yield gateway, {"control-plane": http, "gateway-agent": admin}
        backend.shutdown()


@contextmanager
def _running(program: Path, arguments: list[str], work: str) -> Iterator[list[str]]:
    """Starts a program, and yields the listening addresses that it prints."""
    command = [str(program), *arguments, "--log", "error"]
    with subprocess.Popen(command, cwd=work, env={}, stdout=subprocess.PIPE, text=True) as process:
        try:
            said = process.stdout.readline() if process.stdout else ""
            if "listening on" not in said:
                raise SystemExit(f"{program} did not start")
            yield re.findall(r"127\.0\.0\.1:\d+", said.partition("listening on")[2])
        finally:
            process.kill()


def _get(address: str, path: str) -> str:
    """Returns the response body, or an empty string if the program is not accepting connections yet."""
    connection = HTTPConnection(address, timeout=PATIENCE)
    with suppress(ConnectionError):
        try:
            connection.request("GET", path)
            return connection.getresponse().read().decode()
        finally:
            connection.close()
    return ""
