// Rollouts and splits: a new version beside the old one, on one kind of card.

import { change } from './change.js';
import { h } from './draw.js';
import { fleet, now } from './live.js';
import { isOf, mayChange, shape } from './parts.js';
import { percent, since, span } from './words.js';

/** @typedef {Record<string, any>} Message */

const SYMPTOMS = { failed: 'failed', refused: 'refused', unrouted: 'no route', clientErrors: '4xx', slow: 'slow' };

/** @param {string} owner empty for all */
const rollouts = (owner) => Object.values(fleet.rollouts).filter((one) => !owner || !one.owners || one.owners.includes(owner));

/** @param {string} owner */
const splits = (owner) => Object.values(fleet.splits).filter((one) => isOf(owner, one.service));

/** @param {Message} rollout */
const stateOf = (rollout) => rollout.state.replace('ROLLOUT_STATE_', '').replace('_', ' ').toLowerCase();

/** @param {string} owner */
export function changeHeadline(owner) {
  const [rollout, split] = [rollouts(owner).find((one) => stateOf(one) === 'taken back'), splits(owner).find((one) => one.rolledBack)];
  return (rollout && `Rollout ${rollout.id} was taken back`) || (split && `${split.target} is rolled back`);
}

/** @param {string} owner */
export function changeCards(owner) {
  const cards = [...rollouts(owner).map(ofRollout), ...splits(owner).map(ofSplit)];
  return cards.length > 0 && h('section', { key: 'changes', class: 'cards', 'aria-label': 'Rollouts and splits' }, cards);
}

/** @param {Message} [counts] */
function inWords(counts) {
  if (!counts?.requests) return counts && 'no requests';
  const bad = Object.entries(SYMPTOMS).filter(([key]) => counts[key]).map(([key, word]) => `${percent(Math.min(1, counts[key] / counts.requests))} ${word}`);
  return `${Math.round(counts.requests)} requests: ${bad.join(', ') || 'all well'}`;
}

/**
 * @param {{title: string, state: string, when?: string, target: Message}} about
 * @param {[string, unknown][]} facts those without a value are left out
 * @param {Record<string, string>} buttons by the kind of change
 */
function card({ title, state, when, target }, facts, buttons) {
  const [tone, form] = state.endsWith('back') ? ['warn', 'PART'] : ['hand', 'HAND'];
  return h('article', { key: title, class: `card ${tone}` },
    h('header', {}, h('span', { class: `badge ${tone}` }, shape(form), state), h('h2', {}, title), h('span', { class: 'faint' }, when)),
    h('dl', {}, facts.filter(([, value]) => value).map(([name, value]) => [h('dt', {}, name), h('dd', {}, value)])),
    mayChange(target.service) && h('footer', {}, Object.entries(buttons).map(([kind, text]) =>
      h('button', { key: kind, type: 'button', onclick: () => change(kind, target) }, `${text}…`))));
}

/** @param {Message} rollout */
function ofRollout(rollout) {
  const { id, summary, changes, source, notes } = rollout;
  const state = stateOf(rollout);
  const when = state === 'running' ? `${since(rollout.stageStartTime, now())} of ${span(rollout.stageTime)}` : `${since(rollout.updateTime, now())} ago`;
  const first = { running: { pause: 'Pause' }, paused: { resume: 'Resume' } }[state];
  return card({ title: `Rollout ${id}`, state, when, target: { id } }, [
    ['Stage', summary.replace(`rollout ${id}`, 'It')], ['Changes', changes], ['From', source],
    ['With it', inWords(rollout.staged)], ['Without', inWords(rollout.others)], ['Note', notes?.join('. ')],
  ], first ? { ...first, promote: 'Promote', abort: 'Abort' } : {});
}

/** @param {Message} split */
function ofSplit(split) {
  const { service, target, rolledBack } = split;
  const share = `${percent(split.share)} of ${service}`;
  return card({ title: `Split of ${service} to ${target}`, state: rolledBack ? 'rolled back' : 'running', when: rolledBack && `${since(split.updateTime, now())} ago`, target: { service, target } }, [
    ['Share', rolledBack ? `none, in place of ${share}` : share], ['Why', rolledBack && `${split.actor}: ${split.reason}`],
    ['With it', inWords(split.targetOutcomes)], ['Without', inWords(split.serviceOutcomes)],
  ], rolledBack ? { resumeSplit: 'Resume' } : { rollBackSplit: 'Roll back' });
}
