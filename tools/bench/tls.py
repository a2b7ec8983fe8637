#!/usr/bin/env python3
"""What TLS costs between agents and control planes: two fleets side by side, one in plain text.

    cargo build --profile dist && tools/bench/tls.py [AGENTS] [SECONDS]

Both get the same overrides, which reach all agents. Prints the CPU of each side and how long a
decision takes to be acknowledged.
"""
import os
import pathlib
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

import built

AGENTS = int(sys.argv[1]) if len(sys.argv) > 1 else 10
SECONDS = int(sys.argv[2]) if len(sys.argv) > 2 else 30
PROGRAMS = built.programs()
FLEET = """
pops: {fra1: {region_order: [eu]}}
services:
  pay: {routes: [{path_prefix: /}], backends: {eu: {endpoints: ["http://127.0.0.1:9"]}}}
"""


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def cpu(process):
    """Seconds of CPU that a process has used."""
    fields = pathlib.Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Fleet:
    def __init__(self, folder, tls):
        self.name = "TLS" if tls else "plain text"
        self.port, self.http = free_port(), free_port()
        folder.mkdir()
        (folder / "fleet.yaml").write_text(FLEET)
        self.control_plane = self.start(
            folder, "control-plane", "--config", "fleet.yaml", "--pki", "pki", "--insecure",
            "--listen", f"127.0.0.1:{self.port}", "--http", f"127.0.0.1:{self.http}",
        )
        time.sleep(1)
        where = ["--control-plane", f"http://127.0.0.1:{self.port}", "--pop", "fra1"]
        if tls:
            words = self.rampctl("join", "create", "--pop", "fra1").split()
            where = words[1:3]
        self.agents = [
            self.start(folder, "gateway-agent", *where, "--state-dir", f"agent-{n}", "--cores", "1",
                       "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0")
            for n in range(AGENTS)
        ]

    def start(self, folder, program, *arguments):
        log = open(folder / f"{program}.log", "a")
        return subprocess.Popen([PROGRAMS / program, *arguments], cwd=folder, stdout=log, stderr=log)

    def rampctl(self, *arguments):
        url = f"http://127.0.0.1:{self.port}"
        command = [PROGRAMS / "rampctl", "--control-plane", url, *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def figures(self):
        page = urllib.request.urlopen(f"http://127.0.0.1:{self.http}/metrics").read().decode()
        name = "rampmeter_control_convergence_seconds_"
        total, count = (
            float(re.search(rf"^{name}{part} (\S+)", page, re.M)[1]) for part in ("sum", "count")
        )
        return total, count, cpu(self.control_plane), sum(map(cpu, self.agents))

    def stop(self):
        for process in [*self.agents, self.control_plane]:
            process.kill()


def main():
    with tempfile.TemporaryDirectory() as folder:
        fleets = [Fleet(pathlib.Path(folder) / str(tls), tls) for tls in (False, True)]
        try:
            time.sleep(3)
            before = [fleet.figures() for fleet in fleets]
            end = time.monotonic() + SECONDS
            modes = ["shadow", "closed"]
            while time.monotonic() < end:
                modes.reverse()
                for fleet in fleets:
                    fleet.rampctl("override", "pay/eu", "--mode", modes[0], "--for", "60s",
                                  "--reason", "a benchmark")
                    time.sleep(0.1)
            for fleet, was in zip(fleets, before):
                total, count, control_plane, agents = (
                    now - then for now, then in zip(fleet.figures(), was)
                )
                print(
                    f"{fleet.name}: {1000 * total / count:.2f} ms until a decision is acknowledged "
                    f"({count:.0f}); CPU of the control plane {100 * control_plane / SECONDS:.2f} %, "
                    f"of an agent {100 * agents / SECONDS / AGENTS:.3f} %"
                )
        finally:
            for fleet in fleets:
                fleet.stop()


main()
