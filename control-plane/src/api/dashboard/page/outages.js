// The Outages page. It lists outages and drills, and shows the selected one as Markdown for a post-mortem.

import { h } from './draw.js';
import { call, fleet, link } from './live.js';
import { shape, table, time, toBackend, withCommands } from './parts.js';

/** How often the list of outages is fetched again, in milliseconds. */
const FRESH = 3000;

/** @type {{id: string, at: number, isAsking?: boolean, outages?: Record<string, any>[], markdown?: string, error?: string}} */
let shown = { id: '', at: 0 };

/**
 * @param {() => void} redraw
 * @param {string[]} parts the URL's path segments, which together form an outage's ID (the ID may contain a slash)
 */
export function outagesPage(redraw, parts) {
  const id = parts.join('/');
  if (shown.id !== id) shown = { id, at: 0 };
  refresh(redraw);
  const { outages, markdown, error } = shown;
  const copy = () => navigator.clipboard.writeText(markdown ?? '');
  return [
    error && h('p', { key: 'error', class: 'error', role: 'alert' }, error),
    markdown && h('section', { key: id, class: 'panel wide' },
      h('header', {}, h('h1', {}, 'Post-mortem report'), isSecureContext && h('button', { type: 'button', onclick: copy }, 'Copy as Markdown')),
      h('div', { class: 'markdown' }, markdown.split('\n').map((line) => h('div', {}, line || ' ')))),
    h('section', { key: 'outages', class: 'panel wide' }, h('header', {}, h('h1', {}, 'Outages')),
      outages?.length ? table('Outages', ['Started (UTC)', 'Backend', 'State', 'Summary'], outages.map((outage) => row(outage, id)))
        : h('p', { class: 'faint' }, outages ? 'No outages have been recorded.' : 'Loading…')),
  ];
}

/**
 * @param {Record<string, any>} outage
 * @param {string} chosen
 */
function row(outage, chosen) {
  const state = outage.state.replace('OUTAGE_STATE_', '').replaceAll('_', ' ').toLowerCase();
  const [form, tone] = outage.drillId ? ['HAND', 'hand'] : state === 'ended' ? ['CLOSED', 'good'] : state === 'down' ? ['OPEN', 'bad'] : ['PART', 'warn'];
  return {
    key: outage.id,
    tone: outage.id === chosen && 'chosen',
    cells: [h('a', { href: `#/outages/${outage.id}` }, time(outage.startTime)),
      outage.backend in fleet.backends ? h('a', { href: toBackend(outage.backend) }, outage.backend) : outage.backend,
      h('span', { class: `badge ${tone}` }, shape(form, tone), outage.drillId ? 'drill' : state), withCommands(outage.summary)],
  };
}

/** @param {() => void} redraw */
async function refresh(redraw) {
  const of = shown;
  if (of.isAsking || !link.isUp || Date.now() - of.at < FRESH) return;
  of.isAsking = true;
  try {
    of.outages = (await call('HistoryService/ListOutages', { pageSize: 200 })).outages;
    // Fetch the report only once, because replacing the text would clear the user's selection.
    if (of.id) of.markdown ??= (await call('HistoryService/GetOutage', { id: of.id })).markdown;
    of.error = '';
  } catch (error) {
    of.error = error instanceof Error ? error.message : String(error);
  }
  of.at = Date.now();
  of.isAsking = false;
  redraw();
}
