// A small fleet of real processes with callers, on free ports of this machine.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { Agent, request } from 'node:http';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';

const POPS = { fra1: ['us-east', 'eu-central', 'us-west'], iad1: ['us-east', 'us-west', 'eu-central'], sfo1: ['us-west', 'us-east', 'eu-central'] };
const SERVICES = ['payments', 'search', 'login', 'catalog'];
const REGIONS = POPS.fra1;

/** Endpoints besides the one that each service has in each region. No POP prefers the region `standby`. */
const MORE = ['catalog/us-east#2', 'catalog/us-east#3', 'search/standby'];

/** Requests a second of each service at each POP. */
const RATE = 12;

async function freePort() {
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = server.address();
  server.close();
  return port;
}

export async function startFleet() {
  const folder = mkdtempSync(join(tmpdir(), 'dashboard-'));
  const running = [];
  const start = (program, args) => {
    const child = spawn(program, args, { stdio: ['ignore', 'ignore', 'pipe'], env: { PATH: process.env.PATH } });
    let log = '';
    child.stderr.on('data', (text) => { log = (log + text).slice(-4000); });
    child.log = () => log;
    running.push(child);
    return child;
  };
  const backends = {};
  const servers = {};
  const serve = (name) => {
    servers[name] = start(`${process.env.BIN}/rampmeter-demo`, ['backend', '--listen', `127.0.0.1:${backends[name]}`, '--name', name.split(/[/#]/)[1]]);
  };
  for (const name of [...SERVICES.flatMap((service) => REGIONS.map((region) => `${service}/${region}`)), ...MORE]) {
    backends[name] = await freePort();
    serve(name);
  }
  const regionsOf = (service) => {
    const regions = {};
    for (const [name, port] of Object.entries(backends)) {
      const [of, region] = name.split(/[/#]/);
      if (of === service) (regions[region] ??= { endpoints: [] }).endpoints.push(`http://127.0.0.1:${port}`);
    }
    return regions;
  };
  const file = join(folder, 'fleet.yaml');
  writeFileSync(file, JSON.stringify({
    pops: Object.fromEntries(Object.entries(POPS).map(([pop, order]) => [pop, { region_order: [...order, 'standby'] }])),
    services: Object.fromEntries(SERVICES.map((service) => [service, {
      routes: [{ path_prefix: `/${service}` }],
      // The backends store nothing, so any region can serve any request. Only `login` has a write region.
      failover: service === 'login' ? { primary: 'us-west' } : { interchangeable: true },
      breaker: { open_duration: '2m', slow_call_factor: 0, ramp_duration: '10s' },
      backends: regionsOf(service),
    }])),
  }));
  const [grpc, http] = [await freePort(), await freePort()];
  const control = () => start(process.env.CONTROL_PLANE, [
    '--config', file, '--listen', `127.0.0.1:${grpc}`, '--http', `127.0.0.1:${http}`, '--name', 'cp-a',
    '--dashboard-link', 'Grafana=https://grafana.example.com/d/gateways?var-backend={backend}',
  ]);
  let plane = control();
  const gateways = [];
  for (const pop of Object.keys(POPS)) {
    const [port, admin] = [await freePort(), await freePort()];
    gateways.push(port);
    start(`${process.env.BIN}/gateway-agent`, [
      '--control-plane', `http://127.0.0.1:${grpc}`, '--pop', pop, '--id', `${pop}-1`,
      '--listen', `127.0.0.1:${port}`, '--admin', `127.0.0.1:${admin}`,
    ]);
  }
  const agent = new Agent({ keepAlive: true });
  const callers = setInterval(() => {
    for (const port of gateways) {
      for (const service of SERVICES) {
        const call = request({ port, host: '127.0.0.1', path: `/${service}`, agent }, (answer) => answer.resume());
        call.on('error', () => {}).end();
      }
    }
  }, 1000 / RATE);
  const url = `http://localhost:${http}/`;
  return {
    url,
    /** Calls the API as a script does. */
    async call(method, body = {}) {
      const answer = await fetch(`${url}rampmeter.v1.${method}`, {
        method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify(body),
      });
      return answer.json();
    },
    address: (backend) => `127.0.0.1:${backends[backend]}`,
    /** Sets how a backend responds, such as `500` or `ok`. Only a restart ends `refuse`. */
    script: (backend, how) => fetch(`http://127.0.0.1:${backends[backend]}/_script/${how}`, { method: 'POST' }),
    async restart(backend) {
      servers[backend].kill();
      await once(servers[backend], 'exit');
      serve(backend);
    },
    async stopControlPlane() {
      plane.kill();
      if (plane.exitCode === null) await once(plane, 'exit');
    },
    startControlPlane() { plane = control(); },
    log: () => plane.log(),
    stop() {
      clearInterval(callers);
      agent.destroy();
      for (const child of running) child.kill();
      rmSync(folder, { recursive: true });
    },
  };
}
