// The fleet at a glance: what is broken, where it runs, where traffic goes.

import { h, remember } from './draw.js';
import { flows } from './flows.js';
import { harmed, incidentCards, incidents, severity, toneOf } from './incidents.js';
import { fleet, now, problems } from './live.js';
import { avoided, backendsOf, condition, drillAt, isOf, isUnreachable, label, shape, toBackend, toService, withCommands } from './parts.js';
import { changeCards, changeHeadline } from './rollouts.js';
import { byName, callers, count, percent, rate, regionOf, serviceOf, since, span, total } from './words.js';

const regionsDown = () => Object.values(fleet.regionOutages);

let filter = '';

export function fleetPage(redraw, _, query) {
  const owner = query.get('owner') ?? '';
  const backends = Object.values(fleet.backends).filter(({ name }) => isOf(owner, serviceOf(name)));
  const isOthers = (name) => name in fleet.services && !isOf(owner, name);
  const worst = backends.map((backend) => ({ backend, is: condition(backend) }))
    .filter(({ is }) => is.rank < 9);
  // The problems that have a kind also have a card or a banner.
  const others = problems().filter(({ kind, name = '' }) => !isOthers(serviceOf(name))
    && (!kind || (kind === 'PROBLEM_KIND_IDLE_BACKEND' && !fleet.standbys[name]?.unreachableEndpoints)));
  return [
    headline(worst, backends, owner),
    incidentCards(owner),
    changeCards(owner),
    others.length > 0 && h('ul', { key: 'problems', class: 'problems', 'aria-label': 'Problems' },
      others.map(({ text }) => h('li', {}, shape('PART', 'warn'), h('span', {}, withCommands(text))))),
    h('div', { key: 'board', class: 'board' }, services(redraw, owner), flows(owner)),
  ];
}

function headline(worst, backends, owner) {
  const { all } = fleet;
  const open = worst.filter(({ backend, is }) => is.rank === 0 || (is.rank === 1 && fleet.outages[backend.name]));
  let text = `All ${count(backends.length, 'backend')}${owner && ` of ${owner}`} healthy`;
  let tone = 'good';
  const [region, ...more] = regionsDown();
  const [[first], hurt] = [incidents(owner), harmed(owner)];
  const affected = `of ${count(hurt.length, 'service')} are affected`;
  // A breaker can open up to a second before the control plane reports the effect on clients.
  const [served, ofDown] = first ? ['; clients are being served', 'warn'] : ['', 'bad'];
  if (region) [text, tone] = [region.headline + (hurt.length ? `; clients ${affected}` : ''), region.drill && !hurt.length ? 'hand' : 'bad'];
  else if (hurt.length === 1) [text, tone] = [`${first.service}: ${first.summary}`, toneOf(first)];
  else if (hurt.length) [text, tone] = [`Clients ${affected}, ${first.service} the most`, toneOf(first)];
  else if (!backends.length) [text, tone] = ['No backends are configured', 'warn'];
  else if (open.length === 1) [text, tone] = [`${open[0].backend.name} is down${served}`, ofDown];
  else if (open.length) [text, tone] = [`${open.length} of ${backends.length} backends are down${served}`, ofDown];
  else if (worst.length === 1 && worst[0].is.word === 'drill') [text, tone] = [`${worst[0].backend.name} is in a drill`, 'hand'];
  else if (first?.causes && worst.every(({ backend }) => serviceOf(backend.name) === first.service)) [text, tone] = [`${first.service}: ${first.summary}`, 'warn'];
  else if (worst.length === 1 && isUnreachable(worst[0].backend.name)) [text, tone] = [`The ${fleet.standbys[worst[0].backend.name].standby ? 'standby' : 'backend'} ${worst[0].backend.name} is unreachable`, 'warn'];
  else if (worst.length === 1) [text, tone] = [`${worst[0].backend.name} needs attention`, 'warn'];
  else if (worst.length) [text, tone] = [`${worst.length} of ${backends.length} backends need attention`, 'warn'];
  else if (first?.harm === 'HARM_RECENT') [text, tone] = [`${first.service}: ${first.summary}`, 'warn'];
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
    ['failed or rejected', lost ? percent(lost / wanted) : '0%', lost > 0],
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

function services(redraw, owner) {
  const regions = [...new Set(Object.keys(fleet.backends).map(regionOf))].sort();
  const wanted = filter.toLowerCase();
  const rank = (service) => Math.min(...backendsOf(service).map((b) => condition(b).rank), 10);
  const names = Object.keys(fleet.services)
    .filter((name) => name.toLowerCase().includes(wanted) && isOf(owner, name))
    .map((name) => ({ name, rank: rank(name) }))
    .map((one) => ({ ...one, pain: severity(one.name) }))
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
        h('th', { scope: 'row' }, h('a', { class: 'name', href: toService(name) }, name), serviceLine(name)),
        regions.map((region) => {
          const backend = fleet.backends[`${name}/${region}`];
          return h('td', { key: region, class: backend ? '' : 'none' }, backend && cell(backend));
        }))))));
}

function serviceLine(name) {
  const incident = fleet.incidents[name];
  return incident?.causes && toneOf(incident) ? h('span', { class: 'figures warn' }, incident.summary) : trafficLine(fleet.services[name]);
}

const trafficLine = remember(({ traffic = {} }) => {
  const lost = (traffic.failedPerSecond ?? 0) + (traffic.refusedPerSecond ?? 0) + (traffic.overQuotaPerSecond ?? 0);
  return h('span', { class: `figures ${lost ? 'warn' : ''}` }, total(traffic.demand) || lost ? callers(traffic) : 'no traffic');
});

/** A drill or an outage changes a cell, though its backend stays the same. */
function cell(backend) {
  const { name } = backend;
  return drillAt(name) || fleet.outages[name] || fleet.standbys[name] || avoided(name) || severity(serviceOf(name)) ? describe(backend) : calmCell(backend);
}

const calmCell = remember(describe);

function describe(backend) {
  const is = condition(backend);
  const traffic = backend.traffic ?? {};
  const failing = traffic.failureRate ?? 0;
  const part = backend.admission < 1 && backend.admission > 0;
  const served = fleet.standbys[backend.name]?.lastServedTime;
  return h('a', { class: `cell ${is.tone}`, href: toBackend(backend.name) },
    h('span', { class: 'state' }, shape(is.shape, is.tone), label(is),
      part && h('span', { class: 'share' }, percent(backend.admission))),
    h('span', { class: 'region' }, regionOf(backend.name)),
    traffic.requestsPerSecond > 0 ? h('span', { class: 'figures' },
      h('span', {}, `${rate(traffic.requestsPerSecond)}/s`),
      h('span', { class: failing >= 0.05 ? 'warn' : '' }, percent(failing)),
      h('span', {}, span(traffic.latencyP99)))
      : h('span', { class: 'figures' }, served ? `last served ${since(served, now())} ago` : 'no requests'));
}
