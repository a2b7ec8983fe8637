// What happened: by text and time, each with a link of its own.

import { h } from './draw.js';
import { fold, summaryOf } from './fold.js';
import { call, fleet, link, now } from './live.js';
import { about, facts, table, time, what } from './parts.js';
import { clock, kindOf, reasonOf, version } from './words.js';

const HOUR = 3_600_000;
const SPANS = [['', 'All stored events'], ['15m', 'Last 15 minutes'], ['1h', 'Last hour'], ['6h', 'Last 6 hours'], ['24h', 'Last day'], ['at', 'Custom range']];
const LENGTHS = { '15m': HOUR / 4, '1h': HOUR, '6h': 6 * HOUR, '24h': 24 * HOUR };

/** Events that are listed at a time. */
const LISTED = 200;

let older = [];
let token = '';
let state = 'new';
let problem = '';
let listed = LISTED;

/** The filter is in the address, so that it can be passed on. */
export function eventsPage(redraw, [id], query) {
  const wanted = (query.get('q') ?? '').toLowerCase().split(/\s+/);
  const within = query.get('in') ?? '';
  const utc = (name) => Date.parse(`${query.get(name)}Z`) || (name === 'from' ? 0 : Infinity);
  const from = within === 'at' ? utc('from') : LENGTHS[within] ? now() - LENGTHS[within] : 0;
  const to = within === 'at' ? utc('to') : Infinity;
  const known = new Set();
  const all = [...fleet.events, ...older].filter(({ id: one }) => !known.has(one) && known.add(one));
  const one = all.find((event) => event.id === id);
  const last = all.at(-1);
  const isPast = id ? one || (last && last.id < id) : last && Date.parse(last.eventTime) < from;
  if (link.isUp && (state === 'new' || (state === 'more' && !isPast))) load(redraw);
  const set = (name) => (event) => {
    const changed = new URLSearchParams(query);
    if (event.target.value) changed.set(name, event.target.value);
    else changed.delete(name);
    history.replaceState(null, '', `#/events?${changed}`);
    redraw();
  };
  const found = all.filter((event) => {
    const at = Date.parse(event.eventTime);
    const text = `${event.backend} ${event.service} ${kindOf(event)} ${event.summary} ${event.actor} ${event.actorReason}`.toLowerCase();
    return at >= from && at <= to && wanted.every((word) => text.includes(word));
  });
  const rows = query.has('each') ? found.map((event) => ({ event, count: 1 })) : fold(found);
  const moment = (name, label) => h('input', {
    type: 'datetime-local', step: 1, 'aria-label': label, value: query.get(name) ?? '', onchange: set(name),
  });
  return [
    id && detail(id, one),
    h('section', { key: 'events', class: 'panel wide' },
      h('header', {}, h('h1', {}, 'Events'),
        h('input', {
          type: 'search', class: 'find', 'aria-label': 'Find events', placeholder: 'Backend, event type, user or text',
          value: query.get('q') ?? '', oninput: set('q'),
        }),
        h('select', { 'aria-label': 'Time span', onchange: set('in') }, SPANS.map(([value, text]) => (
          h('option', { value, selected: value === within }, text)))),
        h('select', { 'aria-label': 'Repeated events', onchange: set('each') },
          h('option', { value: '' }, 'Combine repeated events'), h('option', { value: '1', selected: query.has('each') }, 'List every event')),
        within === 'at' && [moment('from', 'From (UTC)'), moment('to', 'To (UTC)')]),
      problem && h('p', { class: 'error', role: 'alert' }, problem),
      found.length ? table('Events', ['Time (UTC)', 'Subject', 'Event', 'Summary', 'By'], rows.slice(0, listed).map(({ event, ...repeats }) => ({
        key: event.id, tone: event.id === id && 'chosen',
        cells: [h('a', { href: `#/events/${event.id}?${query}`, 'aria-label': `Event at ${clock(event.eventTime)}` }, time(event.eventTime)),
          about(event) || '–', what(event), summaryOf({ event, ...repeats }), event.actor],
      }))) : h('p', { class: 'faint' }, state === 'busy' ? 'Loading…' : 'No events match.'),
      rows.length > listed && h('button', { type: 'button', onclick: () => { listed += LISTED; redraw(); } }, 'Show more')),
  ];
}

async function load(redraw) {
  state = 'busy';
  try {
    const page = await call('FleetService/ListEvents', { pageSize: 1000, pageToken: token });
    older = [...older, ...page.events];
    token = page.nextPageToken;
    state = token ? 'more' : 'all';
    problem = '';
  } catch (error) {
    problem = error.message;
    state = 'failed';
    setTimeout(() => { state = 'new'; redraw(); }, 5000);
  }
  redraw();
}

function detail(id, event) {
  if (!event) {
    const text = state === 'busy' || state === 'new' ? 'Loading the event…' : 'This event is no longer stored.';
    return h('section', { key: id, class: 'panel wide' }, h('h1', {}, text));
  }
  const { evidence, plan } = event;
  return h('section', { key: id, class: 'panel wide chosen' },
    h('header', {}, h('h1', {}, what(event)), time(event.eventTime)),
    h('p', { class: 'why' }, event.summary),
    facts([
      ['subject', about(event)],
      ['by', event.actor && `${event.actor}${event.actorVerified ? ', verified' : ''}${event.actorAddress ? `, from ${event.actorAddress}` : ''}`],
      ['reason', event.actorReason],
      ['scope', event.subject && `POP or agent ${event.subject}`],
      ['rule', event.reason && !event.reason.endsWith('UNSPECIFIED') && reasonOf(event.reason)],
      ['evidence', evidence?.summary],
      ['plan', plan?.summary],
      ['decision', event.version && version(event.version)],
    ]));
}
