// Combines repeated events into one row. The rules are the same as in proto/fold.rs.

import { clock, kindOf } from './words.js';

/**
 * @typedef {{id: string, eventTime: string, kind: string, summary: string} & Record<string, any>} Event
 * @typedef {{event: Event, count: number, first: string}} Folded
 */

const REPEATS_WITHIN = 360_000;

/**
 * Returns a key that is equal for repeats of an event. Returns undefined for operators' actions, which are never combined.
 * @param {Event} event
 * @returns {string | undefined}
 */
function wordsOf(event) {
  const kind = kindOf(event);
  const subject = event.subject ?? '';
  if (/^TRIAL_/.test(kind)) return '';
  if (/^(TRANSITION|SHADOW_TRIP|SUSPECT_VANTAGE|RAMP_|EPOCH_)/.test(kind)) {
    return [event.fromState, event.toState].map((state = '') => (/UNSPECIFIED/.test(state) ? '' : state)) + subject;
  }
  if (/^ENDPOINT_/.test(kind)) return event.summary.split(' ')[0];
  if (/^(THROTTLE_|PLAN_CHANGED|PLAN_PROPOSED|SHED_|QUOTA_)/.test(kind)) {
    return event.summary.split(' ').filter((word) => !/^\d/.test(word)).join('');
  }
  return undefined;
}

/**
 * @param {Event[]} events newest first
 * @returns {Folded[]} newest first, with each group at the position of its latest event
 */
export function fold(events) {
  /** @type {Map<string, Folded>} */
  const later = new Map();
  /** @type {Folded[]} */
  const all = [];
  for (const event of events) {
    const words = wordsOf(event);
    const key = `${event.backend ?? ''} ${event.service ?? ''} ${event.kind} ${words}`;
    const same = words === undefined ? undefined : later.get(key);
    if (same && Date.parse(same.first) - Date.parse(event.eventTime) <= REPEATS_WITHIN) {
      same.count += 1;
      same.first = event.eventTime;
    } else {
      const folded = { event, count: 1, first: event.eventTime };
      later.set(key, folded);
      all.push(folded);
    }
  }
  return all;
}

/** @param {Folded} folded */
export const summaryOf = ({ event, count, first }) =>
  (count > 1 ? `(${count} times since ${clock(first).slice(11)}) ${event.summary}` : event.summary);
