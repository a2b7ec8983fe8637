// Combines repeated events into one row.

import { clock } from './words.js';

/**
 * @typedef {{id: string, eventTime: string, kind: string, summary: string} & Record<string, any>} Event
 * @typedef {{event: Event, count: number, first: string}} Folded
 */

const REPEATS_WITHIN = 360_000;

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
    const key = event.repeatKey;
    const same = key && later.get(key);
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
