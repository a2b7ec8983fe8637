// A control plane's dashboard as a server that makes its fleet up: to measure the page with a large
// one, and to work on the page without a build. `node large.mjs [PORT [AGENTS [SERVICES]]]`

import { readFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { fileURLToPath } from 'node:url';

const PAGE = new URL('../../control-plane/src/api/dashboard/page/', import.meta.url);
const TYPES = { html: 'text/html', js: 'text/javascript', css: 'text/css', svg: 'image/svg+xml' };
const REGIONS = ['eu-central', 'us-east', 'us-west', 'ap-south'];
const NAMES = ['payments', 'search', 'catalog', 'login', 'media', 'orders', 'reviews', 'mail', 'maps', 'stock'];

/** The number of endpoints of a backend, and of routes of a service. */
const ROWS = 1000;

/** Figures that move, the same in each run. */
let seed = 7;
const random = () => {
  seed = (seed * 48271) % 2147483647;
  return seed / 2147483647;
};

function fleetOf(agents, services, regionOutages) {
  const pops = ['fra1', 'ams1', 'iad1', 'sfo1', 'sin1', 'gru1', 'lhr1', 'nrt1'];
  const orders = pops.map((_, i) => REGIONS.map((_, j) => REGIONS[(i + j) % REGIONS.length]));
  const service = (i) => NAMES[i % NAMES.length] + (i < NAMES.length ? '' : `-${Math.floor(i / NAMES.length)}`);
  const names = Array.from({ length: services }, (_, i) => service(i));
  const now = Date.now();
  const start = new Date(now - 7_200_000).toISOString();
  const backend = (name, region) => ({
    name: `${name}/${region}`, state: 'BREAKER_STATE_CLOSED', mode: 'MODE_ENFORCE', admission: 1,
    stateTime: start,
  });
  return {
    whole: true, page: '1', links: [{ name: 'Grafana', url: 'https://grafana.example.com/?b={backend}' }],
    fleet: { all: {
      backends: services * REGIONS.length, agents, agentsInSync: agents - 2, storeAvailable: true, store: 'memory',
      problems: regionOutages.map(({ summary }) => `${summary}: \`rampctl regions\``),
      problemSubjects: regionOutages.map(() => ({ kind: 'PROBLEM_KIND_REGION_OUTAGE' })),
      pops: pops.map((pop, i) => ({ pop, agents: agents / 8, regionOrder: orders[i] })),
    } },
    services: Object.fromEntries(names.map((name) => [name, {
      service: { name, backends: REGIONS.map((region) => `${name}/${region}`) },
    }])),
    backends: Object.fromEntries(names.flatMap((name) => REGIONS.map((region) => [`${name}/${region}`, backend(name, region)]))),
    endpointCounts: { 'payments/us-east': { listed: ROWS } },
    agents: Object.fromEntries(Array.from({ length: agents }, (_, i) => [`edge-${i}`, {
      name: `edge-${i}`, pop: pops[i % 8], version: '0.1.0', inSync: i > 1, configRevision: '3', replica: 'cp-a', connectTime: start,
    }])),
    regionOutages: Object.fromEntries(regionOutages.map((outage) => [outage.region, outage])),
    events: [],
  };
}

/** One second of traffic: every backend has new figures. */
function second(fleet) {
  const changes = { time: Date.now(), backends: {}, services: {} };
  const pops = fleet.fleet.all.pops;
  for (const name in fleet.backends) {
    const perSecond = Math.round(20 + 400 * random());
    const isBad = name === 'payments/us-east';
    changes.backends[name] = {
      traffic: { requestsPerSecond: perSecond, demandPerSecond: perSecond, failureRate: isBad ? 0.62 : 0.002 * random(), latencyP99: `${(0.05 + random() / 9).toFixed(3)}s` },
      popTraffic: pops.filter(({ regionOrder: [first, second] }) => (name.endsWith(first) && !isBad)
        || (name === `payments/${second}` && first === 'us-east')).map(({ pop }) => ({ pop, requestsPerSecond: perSecond / 2 })),
      ...(isBad && { state: 'BREAKER_STATE_OPEN', admission: 0, retryTime: new Date(Date.now() + 9000).toISOString(), stateTime: fleet.began,
        lastChange: `${name} opened for the fleet: 214 of 240 requests failed` }),
    };
  }
  for (const name in fleet.services) {
    changes.services[name] = { traffic: { demand: { normal: Math.round(900 * random()) }, succeededPerSecond: Math.round(900 * random()) } };
  }
  return changes;
}

/** Returns a page of endpoints or routes. The first one fails, and the last one has no statistics. */
function listed(field, { filter, pageSize }, describe) {
  const statistics = (failures) => ({
    requestsPerSecond: 20 * random(), failureRate: failures / 1000, latencyP50: '0.02s', latencyP99: `${(0.05 + random() / 9).toFixed(3)}s`,
    statuses: [{ code: '200', count: 990 - failures }, ...['500', '404', '304', '401', 'none'].map((code, i) => ({ code, count: i ? 2 : failures }))].filter(({ count }) => count),
  });
  const rows = Array.from({ length: ROWS }, (_, i) => ({ ...describe(i), statistics: i < ROWS - 1 ? statistics(i ? 0 : 400) : undefined }))
    .filter((row) => (row.address ?? row.route).includes(filter));
  return { [field]: rows.slice(0, pageSize), totalSize: rows.length, coverage: { window: '60s' } };
}

/** Answers of the API that the pages need. */
function answer(method, request) {
  const { name, backend } = request;
  const at = (secondsAgo) => new Date(Date.now() - 1000 * secondsAgo).toISOString();
  const turn = (id, ago, from, to, summary) => ({
    id, eventTime: at(ago), backend: name, kind: 'EVENT_KIND_TRANSITION', scope: 'SCOPE_FLEET',
    fromState: `BREAKER_STATE_${from}`, toState: `BREAKER_STATE_${to}`, summary: `${name} ${summary}`, actor: 'cp-a',
  });
  switch (method) {
    case 'GetCaller': return { role: 'admin' };
    case 'ListOwners': return { owners: [] };
    case 'ListGraphs': return { graphs: [] };
    case 'GetServiceSettings': return { revision: '3', configured: [], defaults: [], routes: [] };
    case 'ListRoutes': return listed('routes', request, (i) => ({ route: `path_prefix /v1/items/${i}`, method: 'GET' }));
    case 'ListEndpoints': return listed('endpoints', request, (i) => {
      const address = `10.0.${i >> 8}.${i & 255}:8080`;
      return { backend, address, endpoint: `http://${address}`, state: `ENDPOINT_STATE_${i ? 'ACTIVE' : 'FAILING'}`, detail: i ? '' : '400 of 1000 requests' };
    });
    case 'ListOutages': return { outages: [] };
    case 'ListEvents': return { nextPageToken: '', events: [
      turn('4', 20, 'CLOSED', 'OPEN', 'opened for the fleet: 214 of 240 requests failed'),
      turn('3', 300, 'HALF_OPEN', 'CLOSED', 'closed and is ramping up traffic for the fleet'),
      turn('2', 330, 'OPEN', 'HALF_OPEN', 'became HALF_OPEN (trial requests only) for the fleet'),
      turn('1', 420, 'CLOSED', 'OPEN', 'opened for the fleet: 80 of 92 requests failed'),
    ] };
    case 'ExplainBackend': return {
      summary: `${name} is OPEN for 20.0 s: opened for the fleet: 214 of 240 requests failed.`,
      backend: { name, endpoints: ['http://10.0.0.1:80'], traffic: { outcomes: { overloads: '3' }, latencyP50: '0.02s', latencyP99: '0.4s' } },
      failures: { timeout: '120', connect: '61', http5xx: '30' }, configRevision: '3',
      evidence: {
        rule: 'TRIP_REASON_FAILURE_RATE', score: 31.4, scoreThreshold: 11.5, popsFailing: 2, popsActive: 2, popsNeeded: 1, coverage: 1, suspects: [],
        pops: ['fra1', 'iad1'].map((pop) => ({ pop, bad: '107', requests: '120', agents: 125, score: 15.2, votesFailing: true })),
      },
    };
    default: return {};
  }
}

const event = (message) => `data: ${JSON.stringify(message)}\n\n`;

/** Serves the page with such a fleet; gives its address. */
export async function serve({ port = 0, agents = 1000, services = 50, regionOutages = [], incidents = {}, rollouts = {} } = {}) {
  const server = createServer(async (request, response) => {
    const { url } = request;
    if (url === '/dashboard/feed') {
      const fleet = { ...fleetOf(agents, services, regionOutages), incidents, rollouts, began: new Date().toISOString() };
      response.writeHead(200, { 'content-type': 'text/event-stream' });
      response.write(event({ ...fleet, time: Date.now() }));
      response.write(event(second(fleet)));
      const timer = setInterval(() => response.write(event(second(fleet))), 1000);
      response.on('close', () => clearInterval(timer));
      return;
    }
    if (url.startsWith('/rampmeter.')) {
      response.writeHead(200, { 'content-type': 'application/json' });
      let body = '';
      for await (const text of request) body += text;
      response.end(JSON.stringify(answer(url.split('/').at(-1), JSON.parse(body))));
      return;
    }
    const name = url === '/' ? 'index.html' : url.split('/').at(-1);
    const file = await readFile(new URL(name, PAGE)).catch(() => null);
    response.writeHead(file ? 200 : 404, { 'content-type': TYPES[name.split('.').at(-1)] ?? 'text/plain' });
    response.end(file);
  });
  await new Promise((done) => { server.listen(port, '127.0.0.1', done); });
  return { url: `http://127.0.0.1:${server.address().port}/`, close: () => server.closeAllConnections() || server.close() };
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const [port, agents, services] = process.argv.slice(2).map(Number);
  console.log((await serve({ port, agents, services })).url);
}
