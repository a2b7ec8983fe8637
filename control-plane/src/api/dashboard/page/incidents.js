// Draws one card for each service that needs attention. The control plane ranks the harm and chooses the advice.

import { change } from './change.js';
import { h } from './draw.js';
import { fleet, now } from './live.js';
import {
  avoided, backendsOf, badge, clients, condition, drillAt, isOf, isUnreachable, isWriteRegion, linksOf, mayChange, next, shape, standby, toBackend, toService, withCommands,
} from './parts.js';
import { byName, count, drilled, percent, rate, regionOf, sentence, since } from './words.js';
import { moveButton } from './writes.js';

/** @typedef {Record<string, any>} Message */

/** The maximum numbers of cards, and of names in the line of moved services. */
const [CARDS, NAMES] = [6, 12];

/** @type {Record<string, string>} */
const TONES = { HARM_UNSERVED: 'bad', HARM_SLOW: 'warn', HARM_OVER_QUOTA: 'warn' };

/** @param {Message} [incident] @returns {string | undefined} a colour if clients are affected now */
export const toneOf = (incident) => TONES[incident?.harm];

/** @param {string} service @returns {number} */
export const severity = (service) => fleet.incidents[service]?.severity ?? 0;

/** @param {string} a @param {string} b */
const byHarm = (a, b) => severity(b) - severity(a) || byName(a, b);

/** @param {string} owner @returns {Message[]} the owner's incidents, worst first */
export const incidents = (owner) => Object.keys(fleet.incidents).filter((name) => isOf(owner, name)).sort(byHarm).map((name) => fleet.incidents[name]);

/** @param {string} owner */
export const harmed = (owner) => incidents(owner).filter(toneOf);

/** @param {string} service @returns {Message[]} the backends that need attention, worst first */
const unhealthy = (service) => backendsOf(service).filter((one) => condition(one).rank < 9)
  .sort((a, b) => condition(a).rank - condition(b).rank);

/** @param {string} service */
export const needsAttention = (service) => severity(service) > 0 || unhealthy(service).length > 0;

/** @param {string} owner */
export function incidentCards(owner) {
  const all = Object.keys(fleet.services).filter((name) => isOf(owner, name) && needsAttention(name)).sort(byHarm);
  const hasMoved = (/** @type {string} */ name) => fleet.incidents[name]?.harm === 'HARM_MOVED';
  const [moved, rest] = [all.filter(hasMoved), all.filter((name) => !hasMoved(name))];
  return [
    rest.length > 0 && h('section', { key: 'worst', class: 'cards', 'aria-label': 'Services that need attention' }, rest.slice(0, CARDS).map(card)),
    rest.length > CARDS && h('p', { key: 'more', class: 'faint' }, `The table below marks ${count(rest.length - CARDS, 'more service')}.`),
    moved.length > 0 && h('p', { key: 'moved', class: 'marked failed-over' }, shape('CLOSED', 'good'), h('span', {},
      `Other regions are serving the clients of ${count(moved.length, 'service')}: `,
      moved.slice(0, NAMES).map((name, i) => [i > 0 && ', ', h('a', { href: toService(name) }, name)]),
      moved.length > NAMES && ` and ${moved.length - NAMES} more`)),
  ];
}

/** @param {Message} backend */
function cause({ name, override, drain }) {
  const [drill, forced] = [drillAt(name), override ?? drain];
  if (drill) return `drill by ${drill.actor}, in which ${drilled(drill)}: ${drill.reason}`;
  const outage = fleet.outages[name]?.headline;
  if (forced) return `${forced.actor}: ${forced.reason}${outage ? `. The backend is ${outage}` : ''}`;
  return outage ?? standby(name) ?? avoided(name);
}

/** A cause with several endpoints names only their backend. @param {Message} cause */
const isAboutEndpoints = ({ backend, endpoint, route, status }) => Boolean(endpoint || (backend && !route && !status));

/** Returns the advice for a backend whose service has no incident. @param {Message} backend */
const adviceFor = ({ name }) => (isUnreachable(name)
  ? `Start ${name} or correct its endpoints in the fleet file, because it could not take over now.`
  : `Select Explain to check the requests and endpoints of ${name}.`);

/**
 * Draws one bar for each priority, which shows the share of its requests that are served.
 * @param {Record<string, Record<string, number> | undefined>} outcomes the requests per second
 */
function byPriority({ served, failed, refused }) {
  const rows = ['critical', 'high', 'normal', 'low'].map((priority) => {
    const [good, ...lost] = [served, failed, refused].map((rates) => rates?.[priority] ?? 0);
    const all = good + lost[0] + lost[1];
    return all > 0 && h('li', { key: priority }, h('b', {}, priority.toUpperCase()),
      h('svg', { viewBox: '0 0 100 1', preserveAspectRatio: 'none', 'aria-hidden': 'true' }, h('rect', { width: (100 * good) / all, height: 1 })),
      h('span', {}, `${percent(good / all)} of ${rate(all)}/s served`));
  });
  return h('ul', { class: 'priorities', 'aria-label': 'Requests served, by priority' }, rows);
}

/** @param {string} service */
export function card(service) {
  const [incident, backends] = [fleet.incidents[service], unhealthy(service)];
  const { proposedPlan: plan } = fleet.services[service];
  const [worst] = backends;
  const causes = /** @type {Message[]} */ (incident?.causes ?? []);
  const withEndpoints = causes.find(isAboutEndpoints)?.backend;
  const suspectsRoutes = causes.length ? !causes.every(isAboutEndpoints) : worst && condition(worst).plain === 'failing';
  const explained = withEndpoints ?? worst?.name;
  const tone = toneOf(incident) ?? (worst && condition(worst).tone === 'hand' ? 'hand' : 'warn');
  return h('article', { key: `card ${service}`, class: `card ${tone}` },
    h('header', {}, h('h2', {}, h('a', { href: toService(service) }, service)),
      incident && [h('b', { class: 'hurt' }, incident.summary), h('span', { class: 'faint' }, `began ${since(incident.startTime, now())} ago`)]),
    incident?.priorities && byPriority(incident.priorities),
    causes.length > 0 && h('ul', { class: 'causes' }, causes.map(({ summary }) => h('li', {}, sentence(summary)))),
    incident?.mitigation && h('p', { class: 'mitigation' }, withCommands(incident.mitigation)),
    h('p', { class: 'advice' }, withCommands(incident?.advice ?? adviceFor(worst))),
    h('dl', {},
      h('dt', {}, 'Clients'), h('dd', {}, clients(service)),
      backends.map((one) => [h('dt', {}, h('a', { href: toBackend(one.name) }, regionOf(one.name))), h('dd', {}, badge(one), ' ', cause(one))]),
      (plan || (worst && !(incident?.mitigation && condition(worst).plain === 'degraded'))) && [h('dt', {}, 'Next'), h('dd', {}, plan ? `a failover plan is waiting for approval: ${plan.summary}` : next(worst))]),
    h('footer', {}, mayChange(service) && actions(service, backends),
      suspectsRoutes && location.hash !== toService(service) && h('a', { class: 'button', href: toService(service) }, 'Show routes'),
      explained && [h('a', { class: 'button', href: toBackend(explained) }, withEndpoints ? 'Show endpoints' : 'Explain'), linksOf(explained)]));
}

/**
 * Returns the buttons that can help now. A backend's page has all the others.
 * @param {string} service
 * @param {Message[]} backends
 */
function actions(service, backends) {
  const plan = fleet.services[service].proposedPlan;
  /** @type {(kind: string, text: string, backend?: string) => unknown} */
  const button = (kind, text, backend) => h('button', {
    key: text, type: 'button', class: kind === 'approve' && 'main', onclick: () => change(kind, { backend, service, plan, drill: backend && drillAt(backend) }),
  }, `${text}…`);
  // Draining a whole region is the wrong remedy for one endpoint or route.
  const canMove = backends.length < backendsOf(service).length && !fleet.incidents[service]?.causes;
  const doWritesWait = /DOWN|NO_ROLE/.test(fleet.writeRegions[service]?.state ?? '');
  return [doWritesWait ? moveButton(service, true) : plan && button('approve', 'Approve'), backends.map((one) => {
    const [{ name }, region] = [one, regionOf(one.name)];
    if (drillAt(name)) return button('stop', 'Stop the drill', name);
    if (one.override) return button('clear', `Clear the override of ${region}`, name);
    if (one.drain) return button('undrain', `End the drain of ${region}`, name);
    return canMove && !isWriteRegion(name) && condition(one).rank === 2 && button('drain', `Drain ${region}`, name);
  })];
}
