// A service's page. It shows the service's routes with their statistics, and its settings without secrets.

import { h } from './draw.js';
import { card, needsAttention } from './incidents.js';
import { STATISTICS, listing, statistics } from './listing.js';
import { call, fleet, link } from './live.js';
import { avoided, backendsOf, badge, clients, links, standby, table, toBackend } from './parts.js';
import { count } from './words.js';
import { writesPanel } from './writes.js';

/** The time before a failed call is repeated, in milliseconds. */
const RETRY = 3000;

/** A longer value, such as a list of many endpoints, is folded. */
const LONG = 300;

/** @typedef {{key: string, value: string}} Setting */

/** @type {{key: string, retryAt: number, settings?: Record<string, any>, routes?: Map<string, Setting[]>, error?: string}} */
let shown = { key: '', retryAt: 0 };

/**
 * @param {() => void} redraw
 * @param {string[]} parts the service's name
 */
export function servicePage(redraw, [service = '']) {
  if (!Object.hasOwn(fleet.services, service)) return h('h1', {}, `Service ${service} does not exist`);
  const key = `${service} ${fleet.all.configRevision}`;
  if (shown.key !== key) shown = { ...(shown.key.startsWith(`${service} `) && shown), key, retryAt: 0 };
  load(service, redraw);
  const { settings, error } = shown;
  return [
    h('section', { key: 'headline', class: 'headline' }, h('h1', {}, service), h('span', {}, clients(service)),
      h('a', { href: `#/events?q=${service}` }, 'Events'), links({ service })),
    needsAttention(service) && card(service),
    error && h('p', { key: 'error', class: 'error', role: 'alert' }, error),
    writesPanel(service),
    panel('Backends', table('Backends', ['Backend', 'State', 'Endpoints'], backendsOf(service).map((one) => (
      { key: one.name, cells: [h('a', { href: toBackend(one.name) }, one.name), [badge(one), ' ', standby(one.name)], endpoints(one.name)] })))),
    // Wait for the settings, because each route's row includes its own.
    (settings || error) && listing({ title: 'Routes', request: { service }, headings: ['Route', 'Method', ...STATISTICS], describe }, redraw),
    settings && panel(`Settings in revision ${settings.revision}`, list(settings.configured),
      h('details', {}, h('summary', {}, `${settings.defaults.length} settings with default values`), list(settings.defaults))),
  ];
}

/** @param {string} backend */
const endpoints = (backend) => [fleet.endpointCounts[backend]?.listed ?? 'discovered', avoided(backend) && ` (${avoided(backend)})`];

/** @param {Record<string, any>} row */
function describe({ route, label, method, statistics: of }) {
  const own = shown.routes?.get(route) ?? [];
  return {
    key: `${method} ${label} ${route}`,
    cells: [
      [route ? h('code', {}, route) : 'no route',
        label && label !== route && h('span', { class: 'faint', title: 'The route label in metrics and alerts' }, ` ${label}`),
        own.length > 0 && h('details', {}, h('summary', {}, count(own.length, 'setting')), list(own))],
      method || '–', ...statistics(of),
    ],
  };
}

/** @param {string} title @param {unknown[]} kids */
const panel = (title, ...kids) => h('section', { key: title, class: 'panel' }, h('header', {}, h('h2', {}, title)), kids);

/** @param {Setting[]} settings */
const list = (settings) => h('dl', { class: 'settings' }, settings.map(({ key, value }) => h('div', {}, h('dt', {}, key), h('dd', {},
  value.length > LONG ? h('details', {}, h('summary', {}, `${value.slice(0, 60)}…`), value) : value))));

/** @param {string} service @param {() => void} redraw */
async function load(service, redraw) {
  const of = shown;
  if (!link.isUp || Date.now() < of.retryAt) return;
  of.retryAt = Infinity;
  try {
    of.settings = await call('ConfigService/GetServiceSettings', { service });
    of.routes = new Map();
    // Routes that differ only in a hidden secret have the same conditions.
    for (const { conditions, settings } of of.settings?.routes ?? []) of.routes.set(conditions, [...of.routes.get(conditions) ?? [], ...settings]);
    of.error = '';
  } catch (error) {
    of.error = error instanceof Error ? error.message : String(error);
    of.retryAt = Date.now() + RETRY;
  }
  redraw();
}
