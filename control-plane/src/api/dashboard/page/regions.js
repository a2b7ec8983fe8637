// The Regions page. It shows the regions that are down, and predicts the effect of losing each region.

import { h } from './draw.js';
import { call, link } from './live.js';
import { shape, table, toBackend } from './parts.js';
import { rate } from './words.js';

/** How often the regions are fetched again, in milliseconds. */
const FRESH = 3000;

/**
 * The labels for a service's outcome during a region outage, as in `rampctl regions`.
 * @type {Record<string, string>}
 */
const OUTCOMES = {
  FATE_SHED: 'partly shed', FATE_NEEDS_APPROVAL: 'awaiting approval', FATE_STAYS: 'not moved', FATE_NOWHERE: 'no other region',
};

/** @typedef {Record<string, any>} Message */

/** @type {{chosen: string, at: number, isAsking?: boolean, regions?: Message[], loss?: Message, error?: string}} */
let shown = { chosen: '', at: 0 };

/**
 * @param {() => void} redraw
 * @param {string[]} parts the chosen region, if any
 */
export function regionsPage(redraw, [chosen = '']) {
  if (shown.chosen !== chosen) shown = { chosen, at: 0, regions: shown.regions };
  refresh(redraw);
  const { regions, loss, error } = shown;
  return [
    error && h('p', { key: 'error', class: 'error', role: 'alert' }, error),
    !chosen && regions?.filter(({ outage }) => outage && !outage.endTime).map(({ outage }) => down(outage)),
    loss && lost(chosen, loss),
    panel('Regions', regions ? table('Regions', ['Region', 'All requests served without it?', 'Last outage'], regions.map(row))
      : h('p', { class: 'faint' }, 'Loading…')),
  ];
}

/**
 * @param {string} title
 * @param {unknown[]} kids
 */
const panel = (title, ...kids) => h('section', { key: title, class: 'panel wide' }, h('header', {}, h('h1', {}, title)), kids);

/**
 * @param {string} verdict a value of the API's `Fate` or `Survival` enum
 * @param {string} text
 */
function marked(verdict, text) {
  const [form, tone] = /YES|MOVED|UNAFFECTED/.test(verdict) ? ['CLOSED', 'good'] : /UNKNOWN/.test(verdict) ? ['PART', 'warn'] : ['OPEN', 'bad'];
  return h('span', { class: 'marked' }, shape(form, tone), h('span', {}, text));
}

/** Marks a prediction or a total. Writes that wait make a good one amber. @param {Message} one */
const predicted = ({ survival, fate, summary, writesWait, servicesWithWaitingWrites }) => marked(
  writesWait || servicesWithWaitingWrites ? (survival ?? fate).replace(/YES|MOVED|UNAFFECTED/, 'UNKNOWN') : survival ?? fate, summary);

/** @param {Message} region */
const row = ({ name, loss, outage }) => ({
  key: name,
  cells: [h('a', { href: `#/regions/${name}` }, name), loss && predicted(loss),
    outage ? h('a', { href: `#/outages/${outage.id}` }, outage.summary) : 'none'],
});

/** @param {Message} outage */
function down({ region, headline, details, services }) {
  return panel(headline, h('p', {}, details), table(`Services of ${region}`, ['Service', 'Outcome', 'Affected now', 'Requests so far'],
    services.map((/** @type {Message} */ one) => ({
      key: one.service,
      cells: [h('a', { href: toBackend(`${one.service}/${region}`) }, one.service),
        one.recovered ? marked('YES', 'recovered') : marked(one.fate, OUTCOMES[one.fate] ?? 'moved'),
        one.hurtPerSecond ? `${rate(one.hurtPerSecond)}/s` : 'none', `${one.failedRequests} failed, ${one.refusedRequests} rejected`],
    }))));
}

/**
 * @param {string} region
 * @param {Message} loss
 */
const lost = (region, { now, peak, services }) => panel(`Would all requests be served without ${region}?`,
  table(`Without ${region}`, ['Service', 'Now', 'At the last day’s peak'], [
    { key: '', tone: 'chosen', cells: ['All', predicted(now), predicted(peak)] },
    ...services.map((/** @type {Message} */ one) => ({
      key: one.service,
      cells: [h('a', { href: toBackend(`${one.service}/${region}`) }, one.service), predicted(one.now), predicted(one.peak)],
    })),
  ]));

/** @param {() => void} redraw */
async function refresh(redraw) {
  const of = shown;
  if (of.isAsking || !link.isUp || Date.now() - of.at < FRESH) return;
  of.isAsking = true;
  try {
    of.regions = (await call('RegionService/ListRegions')).regions;
    if (of.chosen) of.loss = await call('RegionService/PredictLoss', { region: of.chosen });
    of.error = '';
  } catch (error) {
    of.error = error instanceof Error ? error.message : String(error);
  }
  of.at = Date.now();
  of.isAsking = false;
  redraw();
}
