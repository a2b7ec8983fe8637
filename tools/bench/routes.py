#!/usr/bin/env python3
"""Measures the agent's CPU per request for regex routes, JWTs and `forward_auth`, relative to nginx or HAProxy.

    cargo build --profile dist && tools/bench/routes.py [TURNS]

Requires two cores, and wrk, nginx, haproxy and openssl. The gateways run on one core; the load and the backend share
the other. Set AGENT to measure another agent executable, such as the one that tools/bench/pgo.sh builds.
"""

import base64
import json
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, chdir
from dataclasses import dataclass
from pathlib import Path

import built

AGENT = Path(os.environ.get("AGENT") or built.programs() / "gateway-agent").resolve()
TURNS = int(sys.argv[1]) if len(sys.argv) > 1 else 9
FORWARD = "proxy_pass http://backend;"


@dataclass
class Server:
    pid: int
    port: int

    def cpu_ticks(self) -> int:
        user, system = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        return int(user) + int(system)

    def ticks_per_request(self, token: str) -> float:
        start = self.cpu_ticks()
        request = ["-H", f"authorization: Bearer {token}", f"http://127.0.0.1:{self.port}/page0/42"]
        said = subprocess.check_output(["taskset", "-c", "1", "wrk", "-t1", "-c32", "-d1", *request], text=True)
        served = re.search(r"(\d+) requests in", said)
        if not served or "Non-2xx" in said:
            sys.exit(f"Requests failed:\n{said}")
        return (self.cpu_ticks() - start) / int(served[1])


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as held:
        return int(held.getsockname()[1])


class Servers(ExitStack):
    """Starts servers, and stops them when the context exits. Their files are written to the working directory."""

    backend = free_port()

    def run(self, command: list[str], settings: str, port: int, core: int = 0) -> Server:
        file = Path(f"{port}.conf").resolve()
        file.write_text(settings)
        pinned = ["taskset", "-c", str(core), *command, str(file)]
        process = subprocess.Popen(pinned, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        # Stop the server with SIGTERM and wait for it, because an instrumented agent writes its profile on exit.
        self.callback(process.wait)
        self.callback(process.terminate)
        while process.poll() is None:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    return Server(process.pid, port)
            time.sleep(0.1)
        sys.exit(f"{command[0]} does not start")

    def nginx(self, rules: str, *, is_backend: bool = False) -> Server:
        port = self.backend if is_backend else free_port()
        settings = f"""
            master_process off; daemon off; pid {port}.pid; events {{}}
            http {{
              upstream backend {{ server 127.0.0.1:{self.backend}; keepalive 64; }}
              server {{
                listen 127.0.0.1:{port}; access_log off; keepalive_requests 100000000;
                proxy_set_header connection ''; proxy_http_version 1.1;
                {rules}
              }}
            }}"""
        return self.run(["nginx", "-p", ".", "-e", "stderr", "-c"], settings, port, int(is_backend))

    def haproxy(self, rule: str) -> Server:
        port = free_port()
        proxy = ["listen all", f"bind 127.0.0.1:{port}", "mode http", rule, f"server one 127.0.0.1:{self.backend}"]
        return self.run(["haproxy", "-n", "200", "-f"], "\n".join(proxy) + "\n", port)

    def agent(self, routes: Sequence[object]) -> Server:
        port, backends = free_port(), {"eu": {"endpoints": [f"http://127.0.0.1:{self.backend}"]}}
        starts = range(0, len(routes), 1000)
        services = {f"s{at}": {"routes": routes[at : at + 1000], "backends": backends} for at in starts}
        flags = f"--pop fra1 --cores 1 --listen 127.0.0.1:{port} --admin 127.0.0.1:0 --state-dir {port} --config"
        fleet = {"pops": {"fra1": {"region_order": ["eu"]}}, "services": services}
        return self.run([str(AGENT), *flags.split()], json.dumps(fleet), port)


def sign_token(public_key: Path) -> str:
    def encoded(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    subprocess.check_call(["openssl", "genrsa", "-out", "private.pem", "2048"])
    subprocess.check_call(["openssl", "pkey", "-in", "private.pem", "-pubout", "-out", public_key])
    parts = ({"alg": "RS256"}, {"iss": "bench", "aud": "bench", "exp": 4_000_000_000})
    text = b".".join(encoded(json.dumps(part).encode()) for part in parts)
    signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", "private.pem"], input=text)
    return (text + b"." + encoded(signature)).decode()


def expressions(count: int) -> list[str]:
    """Returns `count` path regexes, of which only the last matches the benchmark's request."""
    return [f"/page{nth}/[0-9]+" for nth in reversed(range(count))]


def measure(servers: Servers) -> None:
    def checking(access: object) -> Server:
        return servers.agent([{"path_prefix": "/", "access": access}])

    def matching(count: int) -> Server:
        guard = {"path_prefix": "/staff", "access": {"allow": ["10.0.0.0/8"]}}
        return servers.agent([guard, *({"path_regex": one} for one in expressions(count))])

    key = Path("public.pem").resolve()
    token = sign_token(key)
    servers.nginx(f"location = /login {{ return 204; }} location / {{ return 200 {'a' * 1024}; }}", is_backend=True)
    cases = {
        "1 KiB ÷ nginx": (checking("none"), servers.nginx(f"location / {{ {FORWARD} }}")),
        "200 expressions and a guard ÷ nginx": (
            matching(200),
            servers.nginx("".join(f"location ~ ^{one}$ {{ {FORWARD} }}" for one in expressions(200))),
        ),
        "2,000 expressions ÷ 200": (matching(2000), matching(200)),
        "a token that was seen before ÷ HAProxy": (
            checking({"jwt": {"issuer": "bench", "audience": "bench", "jwks_file": str(key)}}),
            servers.haproxy(f"http-request deny unless {{ http_auth_bearer,jwt_verify(RS256,{key}) -m int 1 }}"),
        ),
        "`forward_auth` ÷ nginx": (
            checking({"forward_auth": {"url": f"http://127.0.0.1:{servers.backend}/login"}}),
            servers.nginx(f"location = /login {{ {FORWARD} }} location / {{ auth_request /login; {FORWARD} }}"),
        ),
    }
    for name, (ours, peer) in cases.items():
        ratios = [ours.ticks_per_request(token) / peer.ticks_per_request(token) for _ in range(TURNS)]
        print(f"| {name} | {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |", flush=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, chdir(folder), Servers() as running:
        measure(running)
