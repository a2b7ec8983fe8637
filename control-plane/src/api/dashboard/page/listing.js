// Draws a table of endpoints or routes, with their statistics.
//
// There can be thousands of rows, so they are not in the live feed. An open page polls for the rows that it shows, and
// the control plane sorts and filters them.

import { h } from './draw.js';
import { call, link } from './live.js';
import { shape, table } from './parts.js';
import { percent, rate, span } from './words.js';

/**
 * @typedef {Record<string, any>} Message
 * @typedef {{key: string, cells: unknown[]}} Row
 * @typedef {object} Listing
 * @property {'Endpoints' | 'Routes'} title names the call and the field of its response that has the rows
 * @property {Record<string, string>} request selects the backend or service
 * @property {string[]} headings
 * @property {(row: Message) => Row} describe
 */

/** How often the rows are fetched again, in milliseconds. */
const FRESH = 2000;

/** The number of rows at first. Each "Show more" multiplies it by ten, up to the API's largest page. */
const [FIRST, MOST] = [10, 1000];

/** @param {string} key */
const start = (key) => ({
  key, filter: '', pageSize: FIRST, askedAt: 0, isAsking: false, error: '',
  /** @type {Message | undefined} */ answer: undefined,
  /** @type {Row[]} */ rows: [],
  /** @type {unknown} */ table: undefined,
});

let shown = start('');

// Forget the search and the rows when the user leaves the page.
addEventListener('hashchange', () => { shown = start(''); });

/** @param {Listing} listing @param {() => void} redraw */
export function listing(listing, redraw) {
  const { title, request } = listing;
  const key = JSON.stringify(request);
  if (shown.key !== key) shown = start(key);
  refresh(listing, redraw);
  const { answer, rows, error, filter, pageSize } = shown;
  const [name, total] = [title.toLowerCase(), answer?.totalSize ?? 0];
  /** @param {{filter?: string, pageSize?: number}} query */
  const ask = (query) => {
    Object.assign(shown, query, { askedAt: 0 });
    redraw();
  };
  return h('section', { key, class: `panel wide listing ${name}` },
    h('header', {}, h('h2', {}, title), answer?.coverage && h('span', { class: 'faint' }, `worst first, over the last ${span(answer.coverage.window)}`),
      h('input', {
        key: 'find', type: 'search', class: 'find', placeholder: `Find ${name}`, 'aria-label': `Find ${name}`, maxlength: 200,
        oninput: (/** @type {{target: HTMLInputElement}} */ { target }) => ask({ filter: target.value.trim() }),
      })),
    error && h('p', { key: 'error', class: 'error', role: 'alert' }, `The ${name} could not be updated: ${error}`),
    answer?.coverage?.warning && h('p', { key: 'coverage', class: 'marked' }, shape('PART', 'warn'), answer.coverage.warning),
    rows.length ? shown.table : h('p', { class: 'faint' }, !answer ? 'Loading…' : filter ? `No ${name} match.` : `No ${name} are known.`),
    total > rows.length && h('footer', { key: 'more', class: 'faint' }, `Showing ${rows.length} of ${total}.`,
      pageSize < MOST ? h('button', { type: 'button', onclick: () => ask({ pageSize: pageSize * 10 }) }, 'Show more') : ' Search to find the others.'));
}

/** @param {Listing} listing @param {() => void} redraw */
async function refresh({ title, request, headings, describe }, redraw) {
  const of = shown;
  if (of.isAsking || !link.isUp || Date.now() - of.askedAt < FRESH) return;
  of.isAsking = true;
  of.askedAt = Date.now();
  try {
    const answer = await call(`TrafficService/List${title}`, { ...request, filter: of.filter, pageSize: of.pageSize });
    of.rows = steady(answer[title.toLowerCase()].map(describe), of.rows);
    Object.assign(of, { answer, error: '', table: table(title, headings, of.rows) });
  } catch (error) {
    of.error = error instanceof Error ? error.message : String(error);
  }
  of.isAsking = false;
  redraw();
}

/**
 * Keeps the previous order while the mouse is on a row's button, so that a click cannot hit another row.
 * @param {Row[]} rows @param {Row[]} before
 */
function steady(rows, before) {
  if (!matchMedia('(hover: hover)').matches || !document.querySelector('.listing td button:hover')) return rows;
  const positions = new Map(before.map(({ key }, i) => [key, i]));
  return rows.sort((a, b) => (positions.get(a.key) ?? MOST) - (positions.get(b.key) ?? MOST));
}

export const STATISTICS = ['Requests', 'Failed', 'p50', 'p99', 'Status codes'];

/** The number of status codes that a row names. */
const CODES = 3;

/** The share from which failures and error codes are coloured. */
const NOTABLE = 0.05;

/**
 * Returns the cells under `STATISTICS`. A row without statistics has dashes, because its requests may be unreported.
 * @param {Message} [of]
 */
export function statistics(of) {
  if (!of) return ['–', '–', '–', '–', ''];
  const { requestsPerSecond, failureRate, latencyP50, latencyP99, statuses } = of;
  return [
    requestsPerSecond < 0.05 ? '<0.1/s' : `${rate(requestsPerSecond)}/s`,
    h('span', { class: failureRate >= NOTABLE && 'hurt bad' }, percent(failureRate)),
    span(latencyP50), span(latencyP99), codes(statuses),
  ];
}

/** @param {{code: string, count: number}[]} statuses the most frequent first */
function codes(statuses) {
  const total = statuses.reduce((sum, { count }) => sum + count, 0);
  const chips = statuses.map(({ code, count }) => {
    const tone = /^[123]/.test(code) || count < NOTABLE * total ? '' : code.startsWith('4') ? 'warn' : 'bad';
    return h('span', { class: `code ${tone}`, title: `${count} of ${total}` }, h('b', {}, code === 'none' ? 'no response' : code), ` ${percent(count / total)}`);
  });
  return h('div', { class: 'codes' }, chips.slice(0, CODES),
    chips.length > CODES && h('details', {}, h('summary', {}, `${chips.length - CODES} more`), h('div', { class: 'codes' }, chips.slice(CODES))));
}
