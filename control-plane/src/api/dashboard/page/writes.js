// Shows where a service's writes go, with the button that moves them.

import { change } from './change.js';
import { h } from './draw.js';
import { fleet, now } from './live.js';
import { facts, mayChange, shape, withCommands } from './parts.js';
import { since } from './words.js';

/** @type {Record<string, [string, string, string]>} the label, shape and tone of each state */
const STATES = {
  WRITE_STATE_SERVING: ['serving', 'CLOSED', 'good'],
  WRITE_STATE_DOWN: ['down', 'OPEN', 'bad'],
  WRITE_STATE_SWITCHING: ['switching', 'HAND', 'hand'],
  WRITE_STATE_AWAITING_ROLE: ['waiting for the role check', 'HAND', 'hand'],
  WRITE_STATE_NO_ROLE: ['fails its role check', 'OPEN', 'bad'],
  WRITE_STATE_SEVERAL_ROLES: ['several primaries', 'OPEN', 'bad'],
  WRITE_STATE_ROLE_UNKNOWN: ['role unknown', 'PART', 'warn'],
};

/** @type {Record<string, string>} */
const MOVERS = { WRITE_MOVE_CAUSE_ROLE_CHECK: 'the role check', WRITE_MOVE_CAUSE_FLEET_FILE: 'the fleet file' };

/** @param {string} service @param {boolean} [isMain] */
export const moveButton = (service, isMain) => h('button', {
  key: 'writes', type: 'button', class: isMain && 'main', onclick: () => change('moveWrites', { service }),
}, 'Move the writes…');

/** Returns nothing for a service without a write region. @param {string} service */
export function writesPanel(service) {
  if (!fleet.writeRegions[service]) return undefined;
  const { regions = [], state, summary = '', decision = {}, claims, unconfirmedAgents } = fleet.writeRegions[service];
  const [text, form, tone] = STATES[state] ?? ['unknown', 'PART', 'warn'];
  const { term, createTime, cause, actor, reason } = decision.placement ?? {};
  return h('section', { key: 'writes', class: 'panel writes' },
    h('header', {}, h('h2', {}, 'Writes'), mayChange(service) && moveButton(service)),
    h('p', {}, withCommands(summary)),
    facts([
      ['Write region', h('b', {}, regions.join(', '))],
      ['State', h('span', { class: `badge ${tone}` }, shape(form), text)],
      ['Role check', claims && `passes in ${claims.claimingRegions?.join(', ') ?? 'no region'}`],
      ['Moved', term && `${since(createTime, now())} ago by ${MOVERS[cause] ?? `${actor}: ${reason}`}`],
      ['Last switch', decision.switch?.outcome],
      ['Not confirmed', (unconfirmedAgents ?? decision.switch?.unconfirmedAgents)?.join(', ')],
    ]));
}
