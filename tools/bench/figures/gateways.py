"""Configures Rampmeter, Envoy, HAProxy and nginx for one service, each as a competent user would."""

import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import built

from .processes import HOST, Processes, Server

TIMEOUT_SECONDS = 2
RETRIES = 2
POPS = 4
REPLICAS = 3

Json = dict[str, Any]


@dataclass
class Setup:
    """A fleet of gateways, and the service behind it."""

    regions: list[list[int]]
    """The ports of each region's endpoints, with the preferred region first."""
    gateways: int = 1
    threads: int = 1
    cores: str = ""
    workers: tuple[int, ...] = ()
    """The number of workers of an endpoint in each region, if overload is possible. Only HAProxy is told it."""
    has_health_check: bool = False
    services: int = 1
    """Rampmeter and nginx send the paths below `/N/` to the Nth copy of the service."""


def program(name: str) -> str:
    """Returns the path of one of Rampmeter's programs, or of Envoy."""
    chosen = {"gateway-agent": os.environ.get("AGENT"), "envoy": os.environ.get("ENVOY", "envoy")}.get(name)
    return chosen or str(Path(os.environ.get("RAMPMETER_BIN") or built.programs()) / name)


def rampmeter(processes: Processes, setup: Setup) -> list[Server]:
    """Starts Redis, replicas and agents. They get the peers' timeout and retries, and defaults otherwise."""
    backends = {
        f"region{nth}": {"endpoints": [f"http://{HOST}:{port}" for port in ports]}
        for nth, ports in enumerate(setup.regions)
    }
    service: Json = {
        "routes": [{"path_prefix": "/"}],
        "backends": backends,
        "timeouts": {"total": f"{TIMEOUT_SECONDS}s"},
        "retry": {"max_retries": RETRIES, "statuses": [500, 502, 504]},
        "priority": {"header": "x-priority"},
    }
    if len(backends) > 1:
        # The backends store nothing, and the peers also send any request to any region.
        service["failover"] = {"interchangeable": True}
    if setup.has_health_check:
        service["health_check"] = {"path": "/health"}
    pops = {f"pop{nth}": {"region_order": list(backends)} for nth in range(min(POPS, setup.gateways))}
    redis = processes.free_port()
    processes.start(["redis-server", "--bind", HOST, "--port", redis, "--dir", processes.folder], redis).await_port()
    copies = {f"shop{nth}": service | {"routes": [{"path_prefix": f"/{nth}/"}]} for nth in range(1, setup.services)}
    file = processes.write(f"{redis}.json", json.dumps({"pops": pops, "services": {"shop": service} | copies}))
    plane = [program("control-plane"), "--config", file, "--store", f"redis://{HOST}:{redis}/0", "--http", f"{HOST}:0"]
    urls = []
    for grpc in [processes.free_port() for _ in range(REPLICAS)]:
        processes.start([*plane, "--listen", f"{HOST}:{grpc}"], grpc).await_port()
        urls.append(f"http://{HOST}:{grpc}")

    def agent(nth: int) -> Server:
        port, first = processes.free_port(), nth % REPLICAS
        nearest_first = ",".join(urls[first:] + urls[:first])
        command = [program("gateway-agent"), "--control-plane", nearest_first, "--pop", f"pop{nth % POPS}"]
        flags = ["--listen", f"{HOST}:{port}", "--admin", f"{HOST}:0", "--cores", setup.threads]
        return processes.start([*command, *flags], port, setup.cores)

    return [agent(nth) for nth in range(setup.gateways)]


def envoy_file(listen: int, setup: Setup) -> Json:
    """Gives Envoy outlier detection, a timeout, retries within a budget and, for overload, adaptive concurrency."""

    def address(port: int) -> Json:
        return {"address": {"socket_address": {"address": HOST, "port_value": port}}}

    def typed(kind: str, **fields: object) -> Json:
        return {"name": kind, "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.{kind}", **fields}}

    def route(match: Json, retry_on: str) -> Json:
        retry: Json = {
            "retry_on": retry_on,
            "num_retries": RETRIES,
            "retry_host_predicate": [typed("retry.host.previous_hosts.v3.PreviousHostsPredicate")],
            "host_selection_retry_max_attempts": 5,
        }
        if len(setup.regions) > 1:
            other_region = "retry.priority.previous_priorities.v3.PreviousPrioritiesConfig"
            retry["retry_priority"] = typed(other_region, update_frequency=1)
        action = {"cluster": "shop", "timeout": f"{TIMEOUT_SECONDS}s", "retry_policy": retry}
        return {"match": {"prefix": "/", **match}, "route": action}

    endpoints = [
        {"priority": nth, "lb_endpoints": [{"endpoint": address(port)} for port in ports]}
        for nth, ports in enumerate(setup.regions)
    ]
    cluster: Json = {
        "name": "shop",
        "connect_timeout": "1s",
        "lb_policy": "LEAST_REQUEST",
        "load_assignment": {"cluster_name": "shop", "endpoints": endpoints},
        "circuit_breakers": {"thresholds": [{"retry_budget": {"budget_percent": {"value": 20}}}]},
        "outlier_detection": {"max_ejection_percent": 50},
    }
    if setup.has_health_check:
        times = {"interval": "2s", "no_traffic_interval": "2s", "timeout": "1s"}
        check = {"unhealthy_threshold": 2, "healthy_threshold": 2, "http_health_check": {"path": "/health"}}
        cluster["health_checks"] = [times | check]
    filters = [typed("filters.http.router.v3.Router")]
    if setup.workers:
        # These are the values of the example in Envoy's documentation.
        gradient = {
            "sample_aggregate_percentile": {"value": 90},
            "concurrency_limit_params": {"concurrency_update_interval": "0.1s"},
            "min_rtt_calc_params": {"jitter": {"value": 10}, "interval": "60s", "request_count": 50},
        }
        adaptive = "filters.http.adaptive_concurrency.v3.AdaptiveConcurrency"
        filters.insert(0, typed(adaptive, gradient_controller_config=gradient))
    is_get = {"headers": [{"name": ":method", "string_match": {"exact": "GET"}}]}
    routes = [route(is_get, "5xx,reset,connect-failure"), route({}, "connect-failure")]
    manager = typed(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="edge",
        use_remote_address=True,
        via="1.1 edge",
        generate_request_id=False,
        http_filters=filters,
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
    )
    listener = address(listen) | {"filter_chains": [{"filters": [manager]}]}
    return {"static_resources": {"listeners": [listener], "clusters": [cluster]}}


def envoy(processes: Processes, setup: Setup) -> list[Server]:
    def start(port: int) -> Server:
        file = processes.write(f"{port}.json", json.dumps(envoy_file(port, setup)))
        flags = ["--disable-hot-restart", "--concurrency", setup.threads, "--log-level", "error"]
        return processes.start([program("envoy"), "-c", file, *flags], port, setup.cores)

    return [start(processes.free_port()) for _ in range(setup.gateways)]


def haproxy_file(listen: int, setup: Setup) -> str:
    """For overload, divides each endpoint's workers exactly among the gateways, and queues briefly by priority."""
    lines = [
        "global",
        f"nbthread {setup.threads}",
        "maxconn 2000",
        "listen shop",
        f"bind {HOST}:{listen}",
        "mode http",
        "balance leastconn",
        "timeout client 75s",
        "timeout connect 1s",
        f"timeout server {TIMEOUT_SECONDS}s",
        "http-reuse always",
        "option forwardfor",
        'http-request add-header Via "1.1 edge"',
    ]
    if setup.workers:
        lines += [
            "timeout queue 250ms",
            "http-request set-priority-class int(-1) if { req.hdr(x-priority) CRITICAL }",
            "http-request set-priority-class int(1) if { req.hdr(x-priority) LOW }",
            f"retries {RETRIES}",
            "retry-on all-retryable-errors",
            "option redispatch 1",
            "http-request disable-l7-retry if METH_POST",
        ]
    if setup.has_health_check:
        lines += ["option httpchk GET /health", "default-server check observe layer7 error-limit 5 on-error mark-down"]
    for nth, ports in enumerate(setup.regions):
        limit = f" maxconn {setup.workers[nth] // setup.gateways}" if setup.workers else ""
        lines += [f"server s{port} {HOST}:{port}{limit}{' backup' if nth else ''}" for port in ports]
    return "\n".join(lines) + "\n"


def haproxy(processes: Processes, setup: Setup) -> list[Server]:
    def start(port: int) -> Server:
        file = processes.write(f"{port}.cfg", haproxy_file(port, setup))
        return processes.start(["haproxy", "-db", "-f", file], port, setup.cores)

    return [start(processes.free_port()) for _ in range(setup.gateways)]


def nginx_server(processes: Processes, rules: str, upstream: str = "", workers: int = 1, cores: str = "") -> Server:
    port = processes.free_port()
    modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    text = f"""
        daemon off; pid {port}.pid; worker_processes {workers}; events {{ worker_connections 8000; }}
        http {{
          access_log off; keepalive_requests 1000000000;
          {" ".join(f"{module}_temp_path {module};" for module in modules)}
          {upstream}
          server {{ listen {HOST}:{port} reuseport; location / {{ {rules} }} }}
        }}"""
    file = processes.write(f"{port}.conf", text)
    return processes.start(["nginx", "-e", "stderr", "-p", processes.folder, "-c", file], port, cores)


def nginx(processes: Processes, setup: Setup) -> list[Server]:
    """Starts nginx for the first region alone, because only its CPU time is measured."""
    servers = "".join(f"server {HOST}:{port}; " for port in setup.regions[0])
    pool = f"{{ {servers} keepalive 512; keepalive_requests 1000000000; }}"
    upstream = f"upstream shop {pool}"
    rules = """
        proxy_pass http://shop; proxy_http_version 1.1; proxy_set_header Connection '';
        proxy_set_header Host $http_host; proxy_set_header Via '1.1 edge';
        proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;"""
    for nth in range(1, setup.services):
        upstream += f"upstream shop{nth} {pool}"
        rules += f"location /{nth}/ {{ proxy_pass http://shop{nth}; }}"
    return [nginx_server(processes, rules, upstream, setup.threads, setup.cores) for _ in range(setup.gateways)]


KINDS: dict[str, Callable[[Processes, Setup], list[Server]]] = {
    "Rampmeter": rampmeter,
    "Envoy": envoy,
    "HAProxy": haproxy,
    "nginx": nginx,
}


def start(kind: str, processes: Processes, setup: Setup) -> list[Server]:
    """Starts a fleet, and waits until all of its gateways listen."""
    servers = KINDS[kind](processes, setup)
    for server in servers:
        server.await_port()
    return servers
