// A service's page. It shows the service's routes and settings, from which the control plane has removed the secrets.

import { h } from './draw.js';
import { card, needsAttention } from './incidents.js';
import { call, fleet, link } from './live.js';
import { backendsOf, badge, links, table, toBackend } from './parts.js';
import { callers } from './words.js';

/** The time before a failed call is repeated, in milliseconds. */
const RETRY = 3000;

/** @type {{key: string, retryAt: number, settings?: Record<string, any>, error?: string}} */
let shown = { key: '', retryAt: 0 };

/**
 * @param {() => void} redraw
 * @param {string[]} parts the service's name
 */
export function servicePage(redraw, [service = '']) {
  if (!Object.hasOwn(fleet.services, service)) return h('h1', {}, `Service ${service} does not exist`);
  const key = `${service} ${fleet.all.configRevision}`;
  if (shown.key !== key) shown = { key, retryAt: 0 };
  load(service, redraw);
  const { settings, error } = shown;
  return [
    h('section', { key: 'headline', class: 'headline' }, h('h1', {}, service), h('span', {}, callers(fleet.services[service].traffic)),
      h('a', { href: `#/events?q=${service}` }, 'Events'), links({ service })),
    needsAttention(service) && card(service),
    error && h('p', { key: 'error', class: 'error', role: 'alert' }, error),
    panel('Backends', table('Backends', ['Backend', 'State', 'Endpoints'], backendsOf(service).map((one) => (
      { key: one.name, cells: [h('a', { href: toBackend(one.name) }, one.name), badge(one), one.endpoints?.join(', ')] })))),
    settings && [
      panel('Routes', settings.routes.length ? table('Routes', ['Matches', 'Settings'], settings.routes.map((route) => (
        { cells: [h('code', {}, route.conditions), route.settings.length ? list(route.settings) : 'as for the service'] })))
        : 'This service gets only split or mirrored requests.'),
      panel(`Settings in revision ${settings.revision}`, list(settings.configured),
        h('details', {}, h('summary', {}, `${settings.defaults.length} settings with default values`), list(settings.defaults))),
    ],
  ];
}

/** @param {string} title @param {unknown[]} kids */
const panel = (title, ...kids) => h('section', { key: title, class: 'panel' }, h('header', {}, h('h2', {}, title)), kids);

/** @param {{key: string, value: string}[]} settings */
const list = (settings) => h('dl', { class: 'settings' }, settings.map(({ key, value }) => h('div', {}, h('dt', {}, key), h('dd', {}, value))));

/** @param {string} service @param {() => void} redraw */
async function load(service, redraw) {
  const of = shown;
  if (!link.isUp || Date.now() < of.retryAt) return;
  of.retryAt = Infinity;
  try {
    of.settings = await call('ConfigService/GetServiceSettings', { service });
    of.error = '';
  } catch (error) {
    of.error = error instanceof Error ? error.message : String(error);
    of.retryAt = Date.now() + RETRY;
  }
  redraw();
}
