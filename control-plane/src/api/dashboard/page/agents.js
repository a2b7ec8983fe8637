// Agents: those that need a look first, and newcomers that were refused.

import { h, remember } from './draw.js';
import { fleet, now } from './live.js';
import { isLately, links, shape, table, toBackend } from './parts.js';
import { byName, clock, count, since, span } from './words.js';

/** Agents that are listed at first. */
const LISTED = 100;

let filter = '';
let listed = LISTED;

function standing(agent, host) {
  if (agent.lost) return { rank: isLately(agent) ? 0 : 10, word: 'LOST', shape: 'OPEN', tone: 'bad' };
  if (agent.configError) return { rank: 1, word: 'rejected the configuration', shape: 'PART', tone: 'warn' };
  if (host.fileError) return { rank: 1, word: 'rejected its host file', shape: 'PART', tone: 'warn' };
  if (!agent.inSync) return { rank: 2, word: 'out of sync', shape: 'PART', tone: 'warn' };
  if (agent.suspectFor?.length) return { rank: 3, word: 'suspect', shape: 'HALF_OPEN', tone: 'warn' };
  return { rank: 9, word: 'in sync', shape: 'CLOSED', tone: 'good' };
}

const NO_HOST = {};
const hostOf = (agent) => fleet.hosts[agent.name] ?? NO_HOST;
const described = (agent) => describer(agent)(hostOf(agent));

const describer = remember((agent) => remember((host) => {
  const is = standing(agent, host);
  return {
    is,
    row: {
      key: agent.name,
      cells: [agent.name, agent.pop, h('span', { class: `badge ${is.tone}` }, shape(is.shape, is.tone), is.word),
        host.name ?? '–', [agent.address, host.peerAddress && !agent.address?.includes(host.peerAddress) && `, from ${host.peerAddress}`],
        agent.version, host.commit || 'unknown', agent.configRevision ?? '–', agent.replica, clock(agent.connectTime), [
          agent.lost && `last seen ${span(agent.lastHeard)} ago`,
          agent.configError,
          host.fileError,
          host.notes?.join('; '),
          agent.suspectFor?.length > 0 && ['sees unconfirmed failures of ',
            agent.suspectFor.map((name) => h('a', { href: toBackend(name) }, name, ' '))],
          links({ agent: agent.name, pop: agent.pop })]],
    },
  };
}));

export function agentsPage(redraw) {
  const wanted = filter.toLowerCase();
  const found = Object.values(fleet.agents)
    .filter((agent) => `${agent.name} ${agent.pop} ${agent.version} ${agent.replica} ${agent.address} ${hostOf(agent).name} ${hostOf(agent).commit || 'unknown'}`.toLowerCase().includes(wanted))
    .sort((a, b) => described(a).is.rank - described(b).is.rank || byName(a.name, b.name));
  const refused = Object.values(fleet.refused);
  const ill = found.filter((agent) => described(agent).is.rank < 9).length;
  return [
    h('section', { key: 'headline', class: `headline ${ill || refused.length ? 'warn' : 'good'}` },
      h('h1', {}, ill ? `${ill} of ${count(found.length, 'agent')} need attention` : `${count(found.filter((agent) => !agent.lost).length, 'agent')}, all in sync`)),
    refused.length > 0 && h('section', { key: 'refused', class: 'panel wide' },
      h('header', {}, h('h2', {}, 'Rejected agents'), h('span', { class: 'faint' }, 'connection attempts that this control plane rejected in the last hour')),
      table('Rejected agents', ['Name', 'Address', 'Last attempt', 'Attempts', 'Reason'], refused.map((one) => ({
        key: `${one.address} ${one.name}`, tone: 'warn',
        cells: [one.name || '–', one.address, `${since(one.lastTime, now())} ago`, one.attempts, one.reason],
      })))),
    h('section', { key: 'agents', class: 'panel wide' },
      h('header', {}, h('h2', {}, 'Agents'), h('input', {
        type: 'search', class: 'find', placeholder: 'Name, POP, host, address', 'aria-label': 'Find an agent',
        oninput: (event) => { filter = event.target.value; redraw(); },
      })),
      table('Agents', ['Agent', 'POP', 'Sync', 'Host', 'Address', 'Version', 'Commit', 'Config', 'Control plane', 'Connected (UTC)', 'Note'],
        found.slice(0, listed).map((agent) => described(agent).row)),
      found.length > listed && h('button', { type: 'button', onclick: () => { listed = Infinity; redraw(); } }, `Show all ${found.length}`)),
  ];
}
