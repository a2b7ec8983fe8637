// Parts that several pages share.

import { h } from './draw.js';
import { fleet, link, now } from './live.js';
import {
  callers, clock, count, kindOf, modeOf, notes, percent, regionOf, serviceOf, since, stateOf, until,
} from './words.js';

/** Each state has a shape of its own, for those who do not see its colour. */
const SHAPES = {
  CLOSED: ['M8 1.5a6.5 6.5 0 1 0 0 13a6.5 6.5 0 1 0 0-13z', 'M5 8.3l2.2 2.2L11.2 6'],
  OPEN: ['M5 .8h6L15.2 5v6L11 15.2H5L.8 11V5z', 'M5.2 5.2l5.6 5.6M10.8 5.2l-5.6 5.6'],
  HALF_OPEN: ['M8 .8L15.2 8L8 15.2L.8 8z', 'M8 4.6v6.8'],
  PART: ['M8 1.2L15.4 14.4H.6z', 'M8 6v4M8 11.6v.6'],
  HAND: ['M2 2h12v12H2z', 'M5.5 8h5'],
};

export const shape = (name, tone) => h('svg', {
  class: `shape ${tone ?? ''}`, viewBox: '0 0 16 16', 'aria-hidden': 'true',
}, SHAPES[name].map((d, i) => h('path', { d, class: i ? 'ink' : 'body' })));

/** The drill that runs at a backend. */
export function drillAt(name) {
  const { drill } = fleet.services[serviceOf(name)] ?? {};
  return drill?.state === 'DRILL_STATE_RUNNING' && drill.backend === name ? drill : undefined;
}

/** A lost agent needs a look for an hour. */
export const isLately = (agent) => parseFloat(agent.lastHeard ?? '0') < 3600;

export const isUnreachable = (name) => fleet.standbys[name]?.reachability === 'REACHABILITY_UNREACHABLE';

/** Returns whether a backend gets writes that no other region may serve. */
export const isWriteRegion = (name) => Boolean(fleet.writeRegions[serviceOf(name)]?.regions?.includes(regionOf(name)));

/** Says what is known about an idle backend. Returns undefined for a backend with traffic. */
export function standby(name) {
  const one = fleet.standbys[name];
  if (!one) return undefined;
  const bad = one.unreachableEndpoints?.join(', ');
  const state = isUnreachable(name) ? `No endpoint accepts connections (${one.error})`
    : bad ? `Connections to ${bad} fail (${one.error})`
      : one.reachability === 'REACHABILITY_REACHABLE' ? 'The backend accepts connections'
        : `Connections to the backend ${one.notChecked ? 'are not checked' : 'have not been checked by enough agents'}`;
  return `${state}. ${one.lastServedTime ? `It last served a request ${since(one.lastServedTime, now())} ago` : 'It has no served request on record'}.`;
}

/** Returns words such as "1 endpoint ejected" if some of a backend's endpoints get no requests. */
export function avoided(name) {
  const { ejected, unhealthy } = fleet.endpointCounts[name] ?? {};
  return [ejected && `${count(ejected, 'endpoint')} ejected`, unhealthy && `${count(unhealthy, 'endpoint')} unhealthy`].filter(Boolean).join(', ');
}

/** Says what a service's clients get. A response is not called served while the status codes are an incident. */
export const clients = (service) => callers(fleet.services[service]?.traffic,
  fleet.incidents[service]?.causes?.some(({ status }) => status > 0 && status < 500) ? 'got a response' : 'served');

/** How urgent a backend is, the most urgent first, with its shape and tone. */
export function condition(backend) {
  const state = stateOf(backend);
  const mode = modeOf(backend);
  const failing = backend.traffic?.failureRate ?? 0;
  if (drillAt(backend.name)) return { rank: 3, shape: 'HAND', tone: 'hand', word: 'drill' };
  if (backend.drain) return { rank: 4, shape: 'HAND', tone: 'hand', word: 'drained' };
  if (mode === 'FORCED_OPEN') return { rank: 3, shape: 'HAND', tone: 'hand', word: mode, plain: 'off' };
  if (mode === 'FORCED_CLOSED') return { rank: 3, shape: 'HAND', tone: 'hand', word: mode, plain: 'on' };
  // What it decides is recorded, and every request is let through.
  const passes = mode === 'SHADOW' || mode === 'DISABLED';
  const warn = (plain, rank = 2) => ({ rank, shape: 'PART', tone: 'warn', word: state, plain });
  if (/OPEN/.test(state) && passes) return { ...warn('down'), word: mode };
  if (/OPEN/.test(state)) return { rank: state === 'OPEN' ? 0 : 1, shape: state, tone: 'bad', word: state, plain: 'down' };
  const outage = fleet.outages[backend.name]?.state;
  if (outage === 'OUTAGE_STATE_DOWN') return { ...warn('down', 1), shape: 'OPEN', tone: 'bad' };
  if (backend.pops?.some((pop) => /OPEN/.test(pop.state))) return warn('partly down');
  if (outage === 'OUTAGE_STATE_THROTTLED' || backend.throttle !== undefined) return warn('overloaded');
  if (fleet.incidents[serviceOf(backend.name)]?.slowBackends?.includes(backend.name)) return warn('slow');
  if (outage || backend.admission < 1 || backend.pops?.length > 0) return warn('recovering');
  // A single failed request of a low-traffic backend is an ordinary error.
  if (failing >= 0.05 && failing * backend.traffic.requestsPerSecond > 0.15) return warn('failing');
  if (isUnreachable(backend.name)) return warn('unreachable', 4);
  const isIll = avoided(backend.name) || fleet.standbys[backend.name]?.unreachableEndpoints || backend.agentsOpenLocally > 0
    || fleet.incidents[serviceOf(backend.name)]?.causes?.some((cause) => cause.backend === backend.name);
  if (isIll) return warn('degraded', 5);
  return { rank: 9, shape: 'CLOSED', tone: 'good', word: state, plain: backend.name in fleet.standbys ? 'idle' : 'up' };
}

/** Returns a condition's plain word, such as "down", followed by the breaker's state. */
export const label = ({ plain, word }) => (plain ? [plain, ' ', h('small', {}, word)] : word);

export function badge(backend) {
  const is = condition(backend);
  return h('span', { class: `badge ${is.tone}` }, shape(is.shape), label(is));
}

/** A kind of event, or the states between which a breaker went. */
export function what(event) {
  const kind = kindOf(event);
  if (kind !== 'TRANSITION') {
    const tone = /REFUSED|EXHAUSTED|UNHEALTHY|SUSPECT|SHADOW_TRIP|PROPOSED|LOST|SHED_STARTED|NOTICE|STATUSES|REQUESTS_MOVED/.test(kind)
      ? 'warn' : '';
    return h('span', { class: `kind ${tone}` }, kind);
  }
  const to = stateOf({ state: event.toState });
  const tone = { OPEN: 'bad', CLOSED: 'good' }[to] ?? 'warn';
  return h('span', { class: `badge ${tone}` }, shape(to), `${stateOf({ state: event.fromState })} → ${to}`);
}

export const toBackend = (name) => `#/backend/${name}`;
export const toService = (name) => `#/service/${name}`;

export const backendsOf = (service) =>
  (fleet.services[service]?.service?.backends ?? []).map((name) => fleet.backends[name]).filter(Boolean);

/** The backend or the service that an event is about, as a link where it has a page. */
export function about(event) {
  const name = event.backend || event.service || '';
  return fleet.backends[name] ? h('a', { href: toBackend(name) }, name) : name;
}

/** Rows under headings. On a narrow page each row is a block, with the headings inside. */
export const table = (label, headings, rows) => h('table', { class: 'rows', 'aria-label': label },
  h('thead', {}, h('tr', {}, headings.map((text) => h('th', { scope: 'col' }, text)))),
  h('tbody', {}, rows.map(({ key, tone, cells }) => h('tr', { key, class: tone },
    cells.map((cell, i) => h('td', { 'data-label': headings[i] }, h('div', {}, cell)))))));

export const facts = (pairs) => h('dl', { class: 'facts' }, pairs
  .filter(([, value]) => value !== null && value !== undefined && value !== '')
  .map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))));

/** Text with commands in `backticks`. A command that a page replaces becomes a link to it. */
export const withCommands = (text) => text.split('`').map((part, i) => {
  if (i % 2 === 0) return part;
  const [, command, name] = part.split(' ');
  const href = {
    agents: '#/agents', events: '#/events', outages: '#/outages', regions: '#/regions', plan: '#/by-hand', explain: toBackend(name), service: toService(name),
  }[command];
  return href && name !== 'approve' ? h('a', { href }, 'details') : h('code', {}, part);
});

/** The team's own dashboards, of which everything they name is known. */
export function links(known = {}) {
  const fitting = fleet.links.filter(({ url }) => {
    const places = [...url.matchAll(/{(\w+)}/g)].map(([, place]) => place);
    const isOfAll = Object.keys(known).length === 0;
    return isOfAll ? !places.length : places.length && places.every((place) => known[place]);
  });
  return fitting.map(({ name, url }) => h('a', {
    class: 'out', rel: 'noreferrer', target: '_blank',
    href: url.replace(/{(\w+)}/g, (_, place) => encodeURIComponent(known[place])),
  }, `${name} ↗`));
}

export const linksOf = (backend) => links({
  backend, service: serviceOf(backend), region: regionOf(backend),
});

/** Whether a service belongs to an owner; without one, all do. */
export const isOf = (owner, service) => !owner || (fleet.owners[owner]?.services ?? []).includes(service);

/** Whether the caller may change this service, or without one anything. */
export const mayChange = (service) => ['operator', 'admin'].includes(link.caller.role)
  || link.owns.some((owner) => !service || isOf(owner, service));

/** What happens to a backend next by itself. */
export function next(backend) {
  const { override: over, drain } = backend;
  const state = stateOf(backend);
  const drill = drillAt(backend.name);
  if (drill) return `the drill ends ${until(drill.endTime, now())} at the latest`;
  if (drain) return `the drain expires ${until(drain.expireTime, now())}`;
  if (over) return `the override expires ${until(over.expireTime, now())}`;
  if (state === 'OPEN') return `HALF_OPEN ${until(backend.retryTime, now())}, then one trial request at a time`;
  if (state === 'HALF_OPEN') {
    const [lease] = backend.trialLeases ?? [];
    const done = backend.trialSuccesses ? `; ${backend.trialSuccesses} succeeded` : '';
    return (lease ? `${lease.agent} is sending a trial request` : 'waiting for a trial request') + done;
  }
  if (backend.throttle !== undefined) return 'the throttle is raised as the backend accepts more requests';
  if (backend.admission < 1) return `traffic is ramping up, now at ${percent(backend.admission)}`;
  if (condition(backend).plain === 'overloaded') return 'more requests are admitted as the backend speeds up';
  if (isUnreachable(backend.name)) return 'failover counts on this backend again once it accepts a connection';
  if (fleet.endpointCounts[backend.name]?.ejected) return 'an ejected endpoint returns once its trial requests succeed';
  return notes(backend, now()).join('; ') || 'no change is expected';
}

/** Who feels it, in a service that has this backend. */
export function hurt(service) {
  const traffic = fleet.services[service]?.traffic;
  if (!traffic) return 'none: the service has no traffic';
  const lost = (traffic.failedPerSecond ?? 0) + (traffic.refusedPerSecond ?? 0)
    + (traffic.overQuotaPerSecond ?? 0);
  if (!lost && !traffic.succeededPerSecond) return `none: ${service} has no traffic`;
  if (!lost && fleet.incidents[service]?.slowBackends) return `${callers(traffic)}, but slowly`;
  const { harm, summary } = fleet.incidents[service] ?? {};
  if (harm === 'HARM_UNSERVED') return h('span', { class: 'hurt bad' }, `clients of ${service}: ${summary} (${clients(service)})`);
  return `${lost ? `clients of ${service}` : 'none'}: ${callers(traffic)}`;
}

export const time = (at) => h('time', { datetime: at, title: new Date(at).toString() }, clock(at));
