// Draws the cards for rollouts and splits. They share one layout, because both compare a new version with the old one.

import { change } from './change.js';
import { h } from './draw.js';
import { fleet, now } from './live.js';
import { isOf, mayChange, shape } from './parts.js';
import { count, percent, since, span } from './words.js';

/** @typedef {Record<string, any>} Message */

const SYMPTOMS = { failed: 'failed', refused: 'rejected', unrouted: 'no route', clientErrors: '4xx', slow: 'slow', retried: 'retried', moved: 'moved' };

/** @param {string} owner the owner to filter by, or empty for all owners */
const rollouts = (owner) => Object.values(fleet.rollouts).filter((one) => !owner || !one.owners || one.owners.includes(owner));

/** @param {string} owner */
const splits = (owner) => Object.values(fleet.splits).filter((one) => isOf(owner, one.service));

/** @param {Message} rollout */
function stateOf({ state, watch, verified, notVerified }) {
  if (watch?.state === 'WATCH_STATE_BACKGROUND') return 'watching';
  if (state !== 'ROLLOUT_STATE_DONE') return state.replace('ROLLOUT_STATE_', '').replace('TAKEN_BACK', 'rolled back').toLowerCase();
  // An operator's promotion verifies nothing.
  return !verified ? 'not verified' : notVerified ? 'partly verified' : 'verified';
}

/** @param {string} owner */
export function changeHeadline(owner) {
  const [rollout, split] = [rollouts(owner).find((one) => stateOf(one) === 'rolled back'), splits(owner).find((one) => one.rolledBack)];
  return (rollout && `Rollout ${rollout.id} was rolled back`) || (split && `${split.target} is rolled back`);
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
  // These counts do not show every problem, such as an agent's own redirects.
  return `${count(Math.round(counts.requests), 'request')}${bad.length ? `: ${bad.join(', ')}` : ''}`;
}

/**
 * @param {{title: string, state: string, when?: string, target: Message}} about
 * @param {[string, unknown][]} facts label and value pairs; pairs without a value are omitted
 * @param {Record<string, string>} buttons the button labels, keyed by the kind of change
 */
function card({ title, state, when, target }, facts, buttons) {
  const [tone, form] = state === 'verified' ? ['good', 'CLOSED'] : /back|verified/.test(state) ? ['warn', 'PART'] : ['hand', 'HAND'];
  return h('article', { key: title, class: `card ${tone}` },
    h('header', {}, h('span', { class: `badge ${tone}` }, shape(form), state), h('h2', {}, title), h('span', { class: 'faint' }, when)),
    h('dl', {}, facts.filter(([, value]) => value).map(([name, value]) => [h('dt', {}, name), h('dd', {}, value)])),
    mayChange(target.service) && Object.keys(buttons).length > 0 && h('footer', {}, Object.entries(buttons).map(([kind, text]) =>
      h('button', { key: kind, type: 'button', onclick: () => change(kind, target) }, `${text}…`))));
}

/** @param {string[]} lines @param {string} form @param {string} tone */
const marked = (lines, form, tone) => lines.map((line) => h('div', { class: 'marked' }, shape(form, tone), line));

/** @param {Message} rollout */
function ofRollout(rollout) {
  const { id, headline, changes, source, verified, notVerified, confirmed, otherNotes } = rollout;
  const state = stateOf(rollout);
  const when = state === 'running' ? `${since(rollout.stageStartTime, now())} of ${span(rollout.stageTime)}` : `${since(rollout.updateTime, now())} ago`;
  const first = { running: { pause: 'Pause' }, paused: { resume: 'Resume' } }[state];
  return card({ title: `Rollout ${id}`, state, when, target: { id } }, [
    ['Stage', headline.replace(`rollout ${id}`, 'The rollout')], ['Changes', changes],
    ['Verified', verified && marked([verified.join(', ')], 'CLOSED', 'good')], ['Not verified', notVerified && marked(notVerified, 'PART', 'warn')],
    ['Confirmed', confirmed?.join(', ')], ['Owners', rollout.owners?.join(', ')], ['Source', source],
    ['New config', inWords(rollout.staged)], ['Old config', inWords(rollout.others)], ['Note', otherNotes?.join('. ')],
  ], first ? { ...(!rollout.watch && first), promote: 'Promote', abort: 'Abort' } : state === 'watching' ? { abort: 'Abort' } : {});
}

/** @param {Message} split */
function ofSplit(split) {
  const { service, target, rolledBack } = split;
  const share = `${percent(split.share)} of ${service}`;
  return card({ title: `Split of ${service} to ${target}`, state: rolledBack ? 'rolled back' : 'running', when: rolledBack && `${since(split.updateTime, now())} ago`, target: { service, target } }, [
    ['Share', rolledBack ? `none (configured: ${share})` : share], ['Reason', rolledBack && `${split.actor}: ${split.reason}`],
    ['New version', inWords(split.targetOutcomes)], ['Old version', inWords(split.serviceOutcomes)],
  ], rolledBack ? { resumeSplit: 'Resume' } : { rollBackSplit: 'Roll back' });
}
