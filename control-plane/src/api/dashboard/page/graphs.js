// Draws a backend's statistics for the last hour, and marks breaker transitions and manual changes.

import { h } from './draw.js';
import { now } from './live.js';
import { clock, duration, kindOf, percent, rate } from './words.js';

/**
 * @typedef {{time: string} & Record<string, any>} Point
 * @typedef {{id: string, eventTime: string, summary: string, kind: string, fromState?: string, toState?: string}} Event
 * @typedef {[field: string, style: string, name: string]} Series
 */

const MINUTE = 60_000;

/** The interval between graph points, in milliseconds. A longer gap means that no statistics were recorded. */
const STEP = 10_000;

/** @param {number} value */
const perSecond = (value) => `${rate(value)}/s`;

/** @type {[title: string, shown: (value: number) => string, series: Series[]][]} */
const CHARTS = [
  ['Requests', perSecond, [['requestsPerSecond', 'requests', 'sent'], ['failedPerSecond', 'failing', 'failed']]],
  ['Moved and rejected', perSecond, [['movedPerSecond', 'moved', 'moved'], ['refusedPerSecond', 'failing', 'rejected']]],
  ['Admission', percent, [['admission', 'admitted', 'admitted']]],
  ['Latency', (seconds) => duration(seconds * 1000), [['latencyP99Seconds', 'requests', 'p99'], ['latencyP50Seconds', 'median', 'p50']]],
];

/** Matches the kinds of events that operators cause. Graphs mark these events because they explain a breaker's behaviour. */
export const BY_HAND = /OVERRIDE|DRAIN|DRILL|CONFIG_APPLIED|PLAN_APPROVED|EPOCH/;

/**
 * Decides whether the graphs mark an event. They mark manual changes and a breaker's opening and closing, but not the
 * trials in between.
 * @param {Event} event
 * @returns {string | false} the mark's colour class, or false for no mark
 */
function markOf(event) {
  if (BY_HAND.test(kindOf(event))) return 'hand';
  if (event.fromState === 'BREAKER_STATE_CLOSED') return 'bad';
  return event.toState === 'BREAKER_STATE_CLOSED' && 'good';
}

/**
 * @param {Point[]} points oldest first
 * @param {Event[]} events
 * @param {number} chosen the selected time span in milliseconds; graphs use a shorter span if they have less data
 */
export function graphs(points, events, chosen) {
  const end = now();
  const known = points.length ? end - Date.parse(points[0].time) : 0;
  const span = Math.min(chosen, 60 * MINUTE, 5 * MINUTE * (Math.floor(known / (5 * MINUTE)) + 1));
  /** @param {number} time */
  const x = (time) => ((1000 * (time - end + span)) / span).toFixed(1);
  const shown = points.filter((point) => Date.parse(point.time) > end - span);
  const marks = events.filter((event) => markOf(event) && Date.parse(event.eventTime) > end - span).slice(0, 100);
  const last = shown.at(-1);
  return CHARTS.map(([title, inWords, series]) => {
    const most = title === 'Admission' ? 1 : Math.max(0, ...series.flatMap(([field]) => shown.map((point) => point[field])));
    /** @param {string} field */
    const area = (field) => shown.map((point, i) => {
      const time = Date.parse(point.time);
      const before = i ? Date.parse(shown[i - 1].time) : 0;
      const from = time - before < 1.5 * STEP ? before : time - STEP;
      return point[field] > 0 ? `M${x(from)} 100V${(100 - Math.max(2, (92 * point[field]) / most)).toFixed(1)}H${x(time)}V100Z` : '';
    }).join('');
    const latest = series.map(([field, , name]) => `${last ? inWords(last[field]) : '–'} ${name}`);
    return h('section', { key: title, class: 'panel graph' },
      h('header', {}, h('h2', {}, title), h('span', { class: 'faint' }, `max ${inWords(most)}`)),
      h('svg', { class: 'chart', viewBox: '0 0 1000 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title}: ${latest.join(', ')}` },
        series.map(([field, style]) => h('path', { class: style, d: area(field) })),
        marks.map((event) => h('path', { key: event.id, class: `mark ${markOf(event)}`, d: `M${x(Date.parse(event.eventTime))} 0V100` },
          h('title', {}, `${clock(event.eventTime).slice(11)} ${event.summary}`)))),
      h('div', { class: 'ticks', 'aria-hidden': 'true' }, [span, span / 2].map((ago) => h('span', {}, clock(end - ago).slice(11, 16))), h('span', {}, 'now')),
      h('p', { class: 'legend' }, series.map(([, style], i) => h('span', {}, h('i', { class: style }), latest[i]))));
  });
}
