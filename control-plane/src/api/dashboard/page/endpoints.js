// Lists a backend's endpoints with their state and statistics, and the buttons that drain them.

import { change } from './change.js';
import { h } from './draw.js';
import { STATISTICS, listing, statistics } from './listing.js';
import { fleet, now } from './live.js';
import { mayChange, shape } from './parts.js';
import { serviceOf, since, until } from './words.js';

/** @type {Record<string, [shape: string, tone: string]>} */
const MARKS = {
  active: ['CLOSED', 'good'], failing: ['PART', 'bad'], ejected: ['OPEN', 'bad'], unhealthy: ['OPEN', 'bad'], returning: ['HALF_OPEN', 'warn'], drained: ['HAND', 'hand'],
};

/** @param {string} backend @param {() => void} redraw */
export const endpoints = (backend, redraw) => listing({
  title: 'Endpoints', request: { backend }, headings: ['Endpoint', 'State', ...STATISTICS, 'Drain'], describe,
}, redraw);

/** @param {Record<string, any>} row */
function describe({ backend, address, endpoint, state, stateTime, detail, statistics: of }) {
  const word = String(state).replace('ENDPOINT_STATE_', '').toLowerCase();
  const [form, tone] = MARKS[word] ?? [];
  const drain = fleet.endpointDrains[`${backend} ${endpoint}`];
  const when = drain ? `expires ${until(drain.expireTime, now())}` : stateTime && `${since(stateTime, now())} ago`;
  // The API drains only endpoints of the fleet file, and never the last one.
  const canDrain = mayChange(serviceOf(backend)) && endpoint && (drain || fleet.endpointCounts[backend]?.listed > 1);
  return {
    key: address,
    cells: [
      [h('b', {}, address), endpoint && !endpoint.includes(address) && h('div', { class: 'faint' }, endpoint)],
      [h('span', { class: `badge ${tone ?? 'faint'}` }, form && shape(form, tone), word), ` ${detail} `, when && h('span', { class: 'faint' }, `(${when})`)],
      ...statistics(of),
      canDrain && h('button', {
        type: 'button', 'aria-label': `${drain ? 'End the drain of' : 'Drain endpoint'} ${address}`,
        onclick: () => change(drain ? 'undrainEndpoint' : 'drainEndpoint', { backend, endpoint }),
      }, drain ? 'End the drain…' : 'Drain endpoint…'),
    ],
  };
}
