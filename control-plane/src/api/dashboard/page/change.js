// Asks for what a change needs, says what it does, and makes it.

import { draw, h } from './draw.js';
import { call, fleet, link, now } from './live.js';
import { isWriteRegion } from './parts.js';
import { clock, regionOf, serviceOf } from './words.js';

const NAME = 'rampmeter-name';

const override = (mode) => ({ backend }) => ['OverrideBackend', { name: backend, mode: `MODE_${mode}` }];

/** What becomes of a backend's requests when it gets none. */
const elsewhere = (backend) => (fleet.services[serviceOf(backend)]?.service?.backends.length > 1
  ? 'Other regions take over up to their capacity.'
  : `${serviceOf(backend)} has no other region, so all its requests will be rejected.`);

/** Warns about a service's writes before a backend is taken out. `isMove` says whether that moves them. */
const ofWrites = (backend, isMove) => {
  if (!isWriteRegion(backend)) return '';
  if (!isMove) return ' This is the write region, so the service’s writes will be rejected.';
  return fleet.writeRegions[serviceOf(backend)].claims ? ' The writes follow only the role check.' : ' The writes will move too, so switch the database first.';
};

const regionsOf = (service) => fleet.services[service].service.backends.map(regionOf);

/** The proposed write region, or else one that gets no writes now. */
const nextWriteRegion = (service) => fleet.writeRegions[service]?.proposedRegion
  ?? regionsOf(service).find((region) => !isWriteRegion(`${service}/${region}`)) ?? regionsOf(service)[0];

const rollout = (verb, effect, isGrave) => ({
  title: ({ id }) => `${verb} rollout ${id}`, effect: () => effect,
  call: ({ id }) => [`${verb}Rollout`, { id }], service: 'RolloutService', button: verb, isGrave,
});

/** Each change: its title, what it does, its call, and what else it asks for. */
const CHANGES = {
  open: {
    title: ({ backend }) => `Force ${backend} open`,
    effect: ({ backend }) => `Gateways will send no requests to ${backend}.${ofWrites(backend) || ` ${elsewhere(backend)}`}`,
    call: override('FORCED_OPEN'), lasts: true, button: 'Force open', isGrave: true,
  },
  close: {
    title: ({ backend }) => `Force ${backend} closed`,
    effect: ({ backend }) => `Gateways will keep sending requests to ${backend}, even if they fail.`,
    call: override('FORCED_CLOSED'), lasts: true, button: 'Force closed', isGrave: true,
  },
  shadow: {
    title: ({ backend }) => `Put ${backend} in SHADOW mode`,
    effect: ({ backend }) => `The breaker of ${backend} will record its decisions, but not enforce them.`,
    call: override('SHADOW'), lasts: true, button: 'Set SHADOW',
  },
  clear: {
    title: ({ backend }) => `Clear the override of ${backend}`,
    effect: () => 'The breaker will return to its configured mode.',
    call: ({ backend }) => ['ClearOverride', { name: backend }], button: 'Clear the override',
  },
  drain: {
    title: ({ backend }) => `Drain ${regionOf(backend)}`,
    effect: ({ backend }, { everything }) =>
      `Traffic for ${everything ? 'all services' : serviceOf(backend)} will leave ${regionOf(backend)}. ${elsewhere(backend)}${ofWrites(backend, true)}`,
    call: ({ backend }, { everything }) => ['DrainRegion', { region: regionOf(backend), service: everything ? '' : serviceOf(backend) }],
    lasts: true, button: 'Drain', isGrave: true,
    more: ({ backend }, fields) => check('everything', `All services in ${regionOf(backend)}`, fields),
  },
  undrain: {
    title: ({ backend }) => `End the drain of ${backend}`,
    effect: ({ backend }) => `${regionOf(backend)} will receive traffic for ${serviceOf(backend)} again.${
      fleet.writeRegions[serviceOf(backend)] ? ' Writes that the drain moved will return.' : ''}`,
    call: ({ backend }) => ['ClearDrain', { region: regionOf(backend), service: serviceOf(backend) }], button: 'End the drain',
  },
  drainEndpoint: {
    title: ({ endpoint }) => `Drain endpoint ${endpoint}`,
    effect: ({ backend }) => `The endpoint will receive no new requests for ${backend}. Requests in flight will finish.`,
    call: (target) => ['DrainEndpoint', target], service: 'EndpointService', lasts: true, button: 'Drain',
  },
  undrainEndpoint: {
    title: ({ endpoint }) => `End the drain of ${endpoint}`,
    effect: ({ backend }) => `The endpoint will receive requests for ${backend} again.`,
    call: (target) => ['ClearEndpointDrain', target], service: 'EndpointService', button: 'End the drain',
  },
  drill: {
    title: ({ backend }) => `Rehearse a failure of ${backend}`,
    effect: ({ backend }) => `Gateways will act as if ${backend} had failed, without affecting the backend itself. The drill is aborted if half of the clients’ requests fail.${ofWrites(backend)}`,
    call: ({ backend }, { fault = 'DEAD', lasting }) => ['StartDrill', {
      backend, fault: `DRILL_FAULT_${fault}`, duration: `${lasting}s`, ...(fault === 'DELAY' && { delay: '2s' }),
    }],
    lasts: true, times: [20, 60, 300, 900], button: 'Start the drill', isGrave: true,
    more: (_, fields) => choice('fault', 'Fault', fields, [
      ['DEAD', 'Connections fail'], ['ERROR', '503 responses'], ['DELAY', 'Responses delayed by 2 s'],
    ]),
  },
  stop: {
    title: ({ drill }) => `Stop the drill of ${drill.backend}`,
    effect: () => 'Gateways will stop injecting the fault, and send requests to the backend again.',
    call: ({ drill }) => ['StopDrill', { id: drill.id }], button: 'Stop the drill',
  },
  pause: rollout('Pause', 'The rollout will stay in its current stage. It is still rolled back if it harms clients.'),
  resume: rollout('Resume', 'The rollout will continue with its next stage when the current stage ends.'),
  promote: rollout('Promote', 'All agents will get the new configuration now. It will not be rolled back automatically.', true),
  abort: rollout('Abort', 'The agents in the rollout will return to the active configuration.'),
  rollBackSplit: {
    title: ({ target }) => `Roll back the split to ${target}`,
    effect: ({ service, target }) => `All users of ${target} will return to ${service}.`,
    call: ({ target }) => ['RollBackSplit', { name: target }], service: 'SplitService', button: 'Roll back',
  },
  resumeSplit: {
    title: ({ target }) => `Resume the split to ${target}`,
    effect: ({ target }) => `${target} will receive its share of traffic again, and its evaluation will start over.`,
    call: ({ target }) => ['ResumeSplit', { name: target }], service: 'SplitService', button: 'Resume',
  },
  approve: {
    title: ({ service }) => `Approve the failover plan for ${service}`,
    effect: ({ service, plan }) => {
      const region = fleet.writeRegions[service]?.proposedRegion;
      return region ? `The writes of ${service} will move to ${region}, so promote its database first.` : plan.summary;
    },
    call: ({ service, plan }) => ['ApprovePlan', { service, version: plan.version }], button: 'Approve',
  },
  moveWrites: {
    title: ({ service }) => `Move the writes of ${service}`,
    effect: ({ service }, { region }) => `Gateways will hold new writes, finish those in flight, and then send them to ${region}${
      fleet.writeRegions[service]?.claims ? ' once it passes its role check. Switch the database within 30 seconds' : '. Its database must accept them'
    }. The writes will not return by themselves.`,
    defaults: ({ service }) => ({ region: nextWriteRegion(service), force: false }),
    call: ({ service }, { region, force }) => ['MoveWriteRegion', { service, region, force }],
    service: 'WriteRegionService', button: 'Move the writes', isGrave: true,
    more: ({ service }, fields) => [choice('region', 'To', fields, regionsOf(service).map((region) => [region, region])),
      check('force', 'Go on if some agents do not confirm')],
  },
};

const TIMES = [300, 900, 3600, 14400, 86400];
const inWords = (s) => (s < 60 ? `${s} seconds` : s < 3600 ? `${s / 60} minute${s > 60 ? 's' : ''}` : `${s / 3600} hour${s > 3600 ? 's' : ''}`);

const box = document.createElement('dialog');
box.setAttribute('aria-labelledby', 'change-title');
document.body.append(box);

let asked;

/** Opens the form for a change of a target, such as `{backend: 'payments/us-east'}`. */
export function change(kind, target) {
  const times = CHANGES[kind].times ?? TIMES;
  asked = {
    kind, target, error: '', isBusy: false, isLast: false,
    fields: { reason: '', lasting: times[1], actor: localStorage.getItem(NAME) ?? '', ...CHANGES[kind].defaults?.(target) },
  };
  draw(box, []);
  show();
  box.showModal();
  box.querySelector('[name=reason]').focus();
}

const set = (name) => (event) => {
  const { type, checked, value } = event.target;
  asked.fields[name] = type === 'checkbox' ? checked : value;
  show();
};

const field = (label, input) => h('label', {}, h('span', {}, label), input);
const check = (name, label) => h('label', { class: 'check' },
  h('input', { type: 'checkbox', name, onchange: set(name) }), h('span', {}, label));
const choice = (name, label, fields, options) => field(label, h('select', { name, onchange: set(name) },
  options.map(([value, text]) => h('option', { value, selected: String(fields[name]) === String(value) }, text))));

function show() {
  const { kind, target, fields, error, isBusy, isLast, warnings } = asked;
  if (warnings) {
    draw(box, h('form', { method: 'dialog' },
      h('h2', { id: 'change-title' }, 'Done, with a warning'),
      warnings.map((warning) => h('p', { role: 'alert' }, warning)),
      h('footer', {}, h('button', { type: 'submit', class: 'main' }, 'Close'))));
    return;
  }
  const of = CHANGES[kind];
  const ends = of.lasts && `Expires at ${clock(now() + fields.lasting * 1000).slice(11, 16)} UTC.`;
  draw(box, h('form', { method: 'dialog', onsubmit: submit },
    h('h2', { id: 'change-title' }, of.title(target)),
    h('p', {}, of.effect(target, fields), ends && ` ${ends}`),
    of.more?.(target, fields),
    field('Reason', h('input', {
      name: 'reason', required: true, maxlength: 400, autocomplete: 'off', oninput: set('reason'),
      placeholder: 'Recorded in the event log',
    })),
    of.lasts && choice('lasting', 'Duration', fields, (of.times ?? TIMES).map((s) => [s, inWords(s)])),
    !link.caller.name && field('Your name', h('input', {
      name: 'actor', value: fields.actor, required: true, maxlength: 80, autocomplete: 'name', oninput: set('actor'),
    })),
    isLast && check('breakGlass', 'Break glass: proceed anyway'),
    error && h('p', { class: 'error', role: 'alert' }, error),
    h('footer', {},
      h('button', { type: 'button', onclick: () => box.close() }, 'Cancel'),
      h('button', { type: 'submit', class: of.isGrave ? 'grave' : 'main', disabled: isBusy }, of.button))));
}

async function submit(event) {
  event.preventDefault();
  const { kind, target, fields } = asked;
  const of = CHANGES[kind];
  const [method, body] = of.call(target, fields);
  const { reason, actor, lasting, breakGlass } = fields;
  if (!link.caller.name) localStorage.setItem(NAME, actor);
  const more = { reason, ...(!link.caller.name && { actor }), ...(breakGlass && { breakGlass }) };
  if (of.lasts && kind !== 'drill') more.expiresIn = `${lasting}s`;
  Object.assign(asked, { isBusy: true, error: '' });
  show();
  try {
    const { warnings = [] } = await call(`${of.service ?? 'OperatorService'}/${method}`, { ...body, ...more });
    if (warnings.length) asked.warnings = warnings;
    else box.close();
  } catch (error) {
    asked.isLast ||= Boolean(error.breakGlass);
    asked.error = error.breakGlass ?? error.message;
  }
  asked.isBusy = false;
  if (box.open) show();
}
