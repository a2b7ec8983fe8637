// A breaker's states over time.

import { h } from './draw.js';
import { BY_HAND } from './graphs.js';
import { fleet, now } from './live.js';
import { clock, duration, kindOf, stateOf } from './words.js';

const MINUTE = 60_000;
const SPANS = [[15 * MINUTE, '15 min'], [60 * MINUTE, '1 h'], [360 * MINUTE, '6 h'], [1440 * MINUTE, '24 h']];

/** Pixels of the window that a state needs to show its name. */
const LABEL_WIDTH = 90;

/** The time span that timeline and graphs show. */
export let chosen = SPANS[1][0];

/** `events` are those about one backend, newest first. Nothing is known from before `known`. */
export function timeline(backend, events, known, redraw) {
  const end = now();
  const start = end - chosen;
  const at = (time) => (100 * (Math.max(start, time) - start)) / chosen;
  const turns = events.filter((event) => kindOf(event) === 'TRANSITION' && event.scope !== 'SCOPE_POP').reverse();
  const states = turns.map((turn, i) => ({
    key: turn.id,
    state: stateOf({ state: turn.toState }),
    from: Date.parse(turn.eventTime),
    to: i + 1 < turns.length ? Date.parse(turns[i + 1].eventTime) : end,
  }));
  const [first] = turns;
  const before = first ? stateOf({ state: first.fromState }) : stateOf(backend);
  states.unshift({ key: 'first', state: before, from: Math.max(start, known), to: states[0]?.from ?? end });
  // Of a long outage, the oldest events are dropped.
  const { startTime } = fleet.outages[backend.name] ?? {};
  if (before !== 'CLOSED' && startTime) states[0].from = Math.max(states[0].from, Date.parse(startTime));
  const shown = states.filter(({ from, to }) => to > start && to > from);
  const marks = events.filter((event) => BY_HAND.test(kindOf(event)) && Date.parse(event.eventTime) > start);
  const ticks = [0, 1, 2, 3, 4].map((i) => start + (i * chosen) / 4);
  const says = shown.map(({ state, from, to }) => `${state} for ${duration(to - Math.max(from, start))}`).join(', then ');
  return h('section', { class: 'panel wide' },
    h('header', {}, h('h2', {}, 'Timeline'),
      h('span', { class: 'choice', role: 'group', 'aria-label': 'Time span' }, SPANS.map(([span, name]) => h('button', {
        type: 'button', 'aria-pressed': String(span === chosen), onclick: () => { chosen = span; redraw(); },
      }, name)))),
    h('div', { class: 'timeline', role: 'img', 'aria-label': says },
      shown.map(({ key, state, from, to }) => h('span', {
        key, class: `state ${state}`, '--from': at(from), '--to': at(to),
        title: `${state} from ${clock(from)} for ${duration(to - from)}`,
      }, (at(to) - at(from)) * innerWidth > 100 * LABEL_WIDTH && h('b', {}, state))),
      marks.map((event) => h('i', {
        key: event.id, '--from': at(Date.parse(event.eventTime)), title: `${clock(event.eventTime)} ${event.summary}`,
      }))),
    h('div', { class: 'ticks', 'aria-hidden': 'true' }, ticks.map((tick, i) => h('span', {}, i === 4 ? 'now' : clock(tick).slice(11, 16)))));
}
