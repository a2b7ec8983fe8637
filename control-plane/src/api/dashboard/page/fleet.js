// The fleet at a glance: what is broken, where it runs, where traffic goes.

import { change } from './change.js';
import { h, remember } from './draw.js';
import { flows } from './flows.js';
import { fleet, isPartialView, now } from './live.js';
import {
  badge, condition, drillAt, hurt, isOf, linksOf, lostBy, mayChange, next, shape, toBackend, withCommands,
} from './parts.js';
import { changeCards, changeHeadline } from './rollouts.js';
import { byName, callers, count, drilled, percent, rate, regionOf, serviceOf, since, span, total } from './words.js';

/** Broken backends that are described; the table has all. */
const DESCRIBED = 6;

/** Returns the ongoing region outages. A record from an older replica has no headline, and is shown only as a problem. */
const regionsDown = () => Object.values(fleet.regionOutages).filter((outage) => outage.headline);

/** Callers who are hurt, in steps that keep cards from changing places all the time. */
const pain = (service) => Math.ceil(Math.log2(1 + lostBy(service)));

let filter = '';

export function fleetPage(redraw, _, query) {
  const owner = query.get('owner') ?? '';
  const backends = Object.values(fleet.backends).filter(({ name }) => isOf(owner, serviceOf(name)));
  const isOthers = (name) => name in fleet.services && !isOf(owner, name);
  const worst = backends.map((backend) => ({ backend, is: condition(backend) }))
    .filter(({ is }) => is.rank < 9)
    .sort((a, b) => pain(serviceOf(b.backend.name)) - pain(serviceOf(a.backend.name))
      || a.is.rank - b.is.rank || byName(a.backend.name, b.backend.name));
  // Outages, rollouts and splits have cards.
  const problems = (fleet.all.problems ?? []).filter((text) => !isPartialView(text) && !regionsDown().some((outage) => text.startsWith(outage.headline)))
    .filter((text) => !/`rampctl (rollout|split resume)/.test(text) && !isOthers(serviceOf(text.split(' ')[0])))
    .filter((text) => !fleet.outages[text.split(' ')[0]] || text.includes(' is slow, '));
  return [
    headline(worst, backends, owner),
    worst.length > 0 && h('section', { key: 'worst', class: 'cards', 'aria-label': 'Backends that need attention' },
      worst.slice(0, DESCRIBED).map(({ backend }) => card(backend))),
    worst.length > DESCRIBED && h('p', { key: 'more', class: 'faint' },
      `${worst.length - DESCRIBED} more are marked in the table below.`),
    changeCards(owner),
    problems.length > 0 && h('ul', { key: 'problems', class: 'problems', 'aria-label': 'Problems' },
      problems.map((text) => h('li', {}, shape('PART', 'warn'), h('span', {}, withCommands(text))))),
    h('div', { key: 'board', class: 'board' }, services(redraw, owner), flows(owner)),
  ];
}

function headline(worst, backends, owner) {
  const { all } = fleet;
  const open = worst.filter(({ backend, is }) => is.rank === 0 || (is.rank === 1 && fleet.outages[backend.name]));
  let text = `All ${count(backends.length, 'backend')}${owner && ` of ${owner}`} healthy`;
  let tone = 'good';
  const [region, ...more] = regionsDown();
  if (region) [text, tone] = [region.headline, region.drill ? 'hand' : 'bad'];
  else if (!backends.length) [text, tone] = ['No backends are configured', 'warn'];
  else if (open.length === 1) [text, tone] = [`${open[0].backend.name} is OPEN`, 'bad'];
  else if (open.length) [text, tone] = [`${open.length} of ${backends.length} backends are OPEN`, 'bad'];
  else if (worst.length === 1 && worst[0].is.word === 'drill') [text, tone] = [`${worst[0].backend.name} is in a drill`, 'hand'];
  else if (worst.length === 1) [text, tone] = [`${worst[0].backend.name} needs attention`, 'warn'];
  else if (worst.length) [text, tone] = [`${worst.length} of ${backends.length} backends need attention`, 'warn'];
  else if (changeHeadline(owner)) [text, tone] = [changeHeadline(owner), 'warn'];
  const traffic = Object.entries(fleet.services).filter(([name]) => isOf(owner, name)).map(([, one]) => one.traffic ?? {});
  const unrouted = (!owner && fleet.unrouted.all?.requestsPerSecond) || 0;
  const sum = (of) => traffic.reduce((all, one) => all + (of(one) || 0), 0);
  const lost = sum((one) => one.failedPerSecond) + sum((one) => one.refusedPerSecond)
    + sum((one) => one.overQuotaPerSecond) + unrouted;
  const wanted = sum((one) => one.succeededPerSecond) + lost;
  if (tone === 'good' && unrouted > wanted / 20) [text, tone] = [`${percent(unrouted / wanted)} of requests match no route`, 'warn'];
  const figures = [
    ['requests/s', rate(wanted)],
    ['not served', lost ? percent(lost / wanted) : '0%', lost > 0],
    ...(unrouted ? [['no route', `${rate(unrouted)}/s`, true]] : []),
    ['agents in sync', `${all.agentsInSync ?? 0} of ${all.agents ?? 0}`, all.agentsInSync !== all.agents],
    ['store', all.storeAvailable ? 'available' : 'NOT available', !all.storeAvailable],
  ];
  return h('section', { key: 'headline', class: `headline ${tone}` },
    h('h1', {}, shape({ good: 'CLOSED', warn: 'PART', bad: 'OPEN', hand: 'HAND' }[tone], tone), text),
    h('dl', {}, figures.map(([name, value, isBad]) => h('div', { class: isBad && 'warn' },
      h('dt', {}, name), h('dd', {}, value)))),
    region && [region.details, ...more.map((outage) => outage.summary)].map((line) => h('p', { class: 'why lead' },
      h('span', {}, `${line}: `, h('a', { href: '#/regions' }, 'details')))));
}

function card(backend) {
  const { name } = backend;
  const is = condition(backend);
  const [outage, drill] = [fleet.outages[name], drillAt(name)];
  const service = serviceOf(name);
  const plan = fleet.services[service]?.proposedPlan;
  const forced = backend.override ?? backend.drain;
  const why = drill ? `drill by ${drill.actor}, in which ${drilled(drill)}: ${drill.reason}`
    : [forced && `${forced.actor}: ${forced.reason}`, outage?.summary].filter(Boolean).join('. The backend is ')
      || (backend.lastChange ?? '').replace(`${name} `, '');
  const act = (kind, text, style) => h('button', {
    key: kind, type: 'button', class: style, onclick: () => change(kind, { backend: name, service, plan, drill }),
  }, text);
  const began = drill?.startTime ?? forced?.createTime ?? outage?.startTime ?? backend.stateTime;
  return h('article', { key: name, class: `card ${is.tone}` },
    h('header', {}, badge(backend), h('h2', {}, h('a', { href: toBackend(name) }, name)),
      h('span', { class: 'faint' }, `for ${since(began, now())}`)),
    h('dl', {},
      h('dt', {}, 'Cause'), h('dd', {}, why || (backend.throttle === undefined ? 'some requests to this backend are failing' : 'throttled, because demand exceeds what the backend accepts')),
      h('dt', {}, 'Impact'), h('dd', {}, hurt(service)),
      h('dt', {}, 'Next'), h('dd', {}, plan ? `a failover plan is waiting for approval: ${plan.summary}` : next(backend))),
    h('footer', {}, mayChange(service) && [plan && act('approve', 'Approve…', 'main'), drill && act('stop', 'Stop…', 'main')],
      h('a', { class: 'button', href: toBackend(name) }, 'Explain'),
      mayChange(service) && !drill && (forced
        ? act(backend.override ? 'clear' : 'undrain', backend.override ? 'Clear the override…' : 'End the drain…')
        : [act('close', 'Force closed…'), act('drain', 'Drain…')]),
      linksOf(name)));
}

function services(redraw, owner) {
  const regions = [...new Set(Object.keys(fleet.backends).map(regionOf))].sort();
  const wanted = filter.toLowerCase();
  const rank = (service) => Math.min(...backendsOf(service).map((b) => condition(b).rank), 10);
  const names = Object.keys(fleet.services)
    .filter((name) => name.toLowerCase().includes(wanted) && isOf(owner, name))
    .map((name) => ({ name, rank: rank(name) }))
    .map((one) => ({ ...one, pain: one.rank < 9 ? pain(one.name) : 0 }))
    .sort((a, b) => b.pain - a.pain || a.rank - b.rank || byName(a.name, b.name));
  return h('section', { class: 'services' },
    h('header', {}, h('h2', {}, 'Services by region'), h('span', { class: 'faint' }, 'request rate, failure rate, p99 latency'),
      h('input', {
        type: 'search', placeholder: 'Find a service', 'aria-label': 'Find a service', class: 'find',
        oninput: (event) => { filter = event.target.value; redraw(); },
      }),
      Object.keys(fleet.owners).length > 0 && h('select', {
        key: `owner ${owner}`, 'aria-label': 'Owner', onchange: ({ target: { value } }) => { location.hash = value ? `#/?owner=${value}` : '#/'; },
      }, ['', ...Object.keys(fleet.owners).sort()].map((name) => h('option', { value: name, selected: name === owner }, name || 'All owners')))),
    h('table', { class: 'matrix' },
      h('thead', {}, h('tr', {}, h('th', { scope: 'col' }, 'Service'),
        regions.map((region) => h('th', { scope: 'col', key: region }, region)))),
      h('tbody', {}, names.map(({ name }) => h('tr', { key: name },
        h('th', { scope: 'row' }, h('span', { class: 'name' }, name), serviceLine(fleet.services[name])),
        regions.map((region) => {
          const backend = fleet.backends[`${name}/${region}`];
          return h('td', { key: region, class: backend ? '' : 'none' }, backend && cell(backend));
        }))))));
}

const backendsOf = (service) =>
  (fleet.services[service].service?.backends ?? []).map((name) => fleet.backends[name]).filter(Boolean);

const serviceLine = remember(({ traffic = {} }) => {
  const lost = (traffic.failedPerSecond ?? 0) + (traffic.refusedPerSecond ?? 0) + (traffic.overQuotaPerSecond ?? 0);
  return h('span', { class: `figures ${lost ? 'warn' : ''}` }, total(traffic.demand) || lost ? callers(traffic) : 'no traffic');
});

/** A drill or an outage changes a cell, though its backend stays the same. */
const cell = (backend) => (drillAt(backend.name) || fleet.outages[backend.name] ? describe(backend) : calmCell(backend));

const calmCell = remember(describe);

function describe(backend) {
  const is = condition(backend);
  const traffic = backend.traffic ?? {};
  const failing = traffic.failureRate ?? 0;
  const part = backend.admission < 1 && backend.admission > 0;
  return h('a', { class: `cell ${is.tone}`, href: toBackend(backend.name) },
    h('span', { class: 'state' }, shape(is.shape, is.tone), is.word,
      part && h('span', { class: 'share' }, percent(backend.admission))),
    h('span', { class: 'region' }, regionOf(backend.name)),
    traffic.requestsPerSecond > 0 ? h('span', { class: 'figures' },
      h('span', {}, `${rate(traffic.requestsPerSecond)}/s`),
      h('span', { class: failing >= 0.05 ? 'warn' : '' }, percent(failing)),
      h('span', {}, span(traffic.latencyP99)))
      : h('span', { class: 'figures' }, 'no requests'));
}
