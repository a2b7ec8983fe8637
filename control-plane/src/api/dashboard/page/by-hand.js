// What people did that is still in force: overrides, drains, drills; and plans that wait for them.

import { change } from './change.js';
import { h } from './draw.js';
import { fleet, now } from './live.js';
import { mayChange, shape, table, toBackend } from './parts.js';
import { clock, drilled, modeOf, serviceOf, until } from './words.js';

const end = (kind, target, text) => mayChange(target.service ?? serviceOf(target.backend ?? target.drill.backend))
  && h('button', { type: 'button', onclick: () => change(kind, target) }, text);

/** Everything in force, as rows by kind. */
export function byHand() {
  const backends = Object.values(fleet.backends);
  const services = Object.entries(fleet.services);
  const to = (name) => h('a', { href: toBackend(name) }, name);
  return {
    Overrides: backends.filter((one) => one.override).map(({ name, override: over }) => ({
      key: name, cells: [to(name), modeOf(over), until(over.expireTime, now()), over.actor, over.reason, end('clear', { backend: name }, 'Clear…')],
    })),
    Drains: backends.filter((one) => one.drain).map(({ name, drain }) => ({
      key: name, cells: [to(name), 'drained', until(drain.expireTime, now()), drain.actor, drain.reason, end('undrain', { backend: name }, 'End…')],
    })),
    'Drained endpoints': Object.entries(fleet.endpointDrains).map(([key, { backend, endpoint, expireTime, actor, reason }]) => ({
      key, cells: [to(backend), endpoint, until(expireTime, now()), actor, reason, end('undrainEndpoint', { backend, endpoint }, 'End…')],
    })),
    Drills: services.filter(([, one]) => one.drill?.state === 'DRILL_STATE_RUNNING').map(([name, { drill }]) => ({
      key: name, cells: [to(drill.backend), drilled(drill), until(drill.endTime, now()), drill.actor, drill.reason, end('stop', { drill }, 'Stop…')],
    })),
    'Failover plans waiting for approval': services.filter(([, one]) => one.proposedPlan).map(([name, { proposedPlan: plan }]) => ({
      key: name, cells: [name, plan.summary, '–', 'control plane', `created ${clock(plan.createTime)} UTC`, end('approve', { service: name, plan }, 'Approve…')],
    })),
  };
}

export function byHandPage() {
  const all = Object.entries(byHand());
  const some = all.filter(([, rows]) => rows.length);
  const past = Object.values(fleet.services).map((one) => one.drill)
    .filter((drill) => drill && drill.state !== 'DRILL_STATE_RUNNING');
  return [
    h('section', { key: 'headline', class: `headline ${some.length ? 'hand' : 'good'}` },
      h('h1', {}, some.length ? 'Active manual actions' : 'No active manual actions'),
      h('p', { class: 'faint' }, mayChange()
        ? 'To set an override, drain or drill, open a backend’s page. Each one expires automatically.'
        : 'To make changes, log in with the operator role.')),
    some.map(([title, rows]) => h('section', { key: title, class: 'panel wide' }, h('header', {}, h('h2', {}, title)),
      table(title, ['Backend', 'Action', 'Expires', 'By', 'Reason', 'Change'], rows))),
    past.length > 0 && h('section', { key: 'past', class: 'panel wide' }, h('header', {}, h('h2', {}, 'Recent drills')),
      table('Recent drills', ['Ended (UTC)', 'Fault', 'Result', 'By', 'Report'], past.map((drill) => {
        const hasPassed = drill.state === 'DRILL_STATE_PASSED';
        return { key: drill.id, cells: [clock(drill.endTime), drilled(drill),
          h('span', { class: `badge ${hasPassed ? 'good' : 'warn'}` }, shape(hasPassed ? 'CLOSED' : 'PART'), drill.state.replace('DRILL_STATE_', '')),
          drill.actor, drill.report?.summary ?? ''] };
      }))),
  ];
}
