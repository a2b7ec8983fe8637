// The API's values in the words of rampctl.

/** An enum's value without its type: `BREAKER_STATE_HALF_OPEN` is HALF_OPEN. */
const bare = (value, type) => (value ?? '').replace(`${type}_`, '') || '?';
export const stateOf = (of) => bare(of.state, 'BREAKER_STATE');
export const modeOf = (of) => bare(of.mode, 'MODE');
export const kindOf = (event) => bare(event.kind ?? 'NOTICE', 'EVENT_KIND').replace('UNSPECIFIED', 'NOTICE');
export const reasonOf = (reason) =>
  bare(reason, 'TRIP_REASON').toLowerCase().replaceAll('_', ' ');

/** A share, 0 to 1, as a percentage that is 0 or 100 only if the share is. */
export function percent(share = 0) {
  const p = share * 100;
  if (p > 99 && p < 100) return `${Math.floor(p * 10) / 10}%`;
  if (p > 0 && p < 0.1) return '0.1%';
  return `${p < 10 ? Math.round(p * 10) / 10 : Math.round(p)}%`;
}

/** A rate a second. */
export function rate(value = 0) {
  if (value === 0) return '0';
  return value < 10 ? value.toFixed(1) : Math.round(value).toLocaleString('en');
}

export const count = (n, of) => `${n} ${of}${n === 1 ? '' : 's'}`;

export const sentence = (clause) => `${clause.replace(/^./, (first) => first.toUpperCase())}.`;

/** Two units are enough: `3m 12s`. */
export function duration(ms) {
  const secs = Math.floor(ms / 1000);
  const two = (large, unit, small, rest) => {
    const left = Math.floor((secs % large) / small);
    return `${Math.floor(secs / large)}${unit}${left ? ` ${left}${rest}` : ''}`;
  };
  if (ms <= 0) return '0s';
  if (secs === 0) return `${Math.max(1, Math.round(ms))}ms`;
  if (secs < 10 && ms % 1000 >= 50) return `${(ms / 1000).toFixed(1)}s`;
  if (secs < 60) return `${secs}s`;
  if (secs < 3600) return two(60, 'm', 1, 's');
  if (secs < 86400) return two(3600, 'h', 60, 'm');
  return two(86400, 'd', 3600, 'h');
}

/** Of the API's durations, such as "0.123s". */
export const span = (text) => (text ? duration(parseFloat(text) * 1000) : '–');

/** In whole seconds, for what counts on. */
const seconds = (ms) => duration(Math.max(0, Math.floor(ms / 1000)) * 1000);

export const since = (time, now) => (time ? seconds(now - Date.parse(time)) : '–');

export function until(time, now) {
  const left = Date.parse(time) - now;
  return left >= 1000 ? `in ${seconds(left)}` : 'now';
}

/** `2026-11-23 14:02:11`, in UTC. */
export function clock(time) {
  return time ? new Date(time).toISOString().replace('T', ' ').slice(0, 19) : '–';
}

export const version = (v) => (v ? `${v.epoch ?? 0}.${v.revision ?? 0}` : '–');

export const total = (by = {}) =>
  (by.critical ?? 0) + (by.high ?? 0) + (by.normal ?? 0) + (by.low ?? 0);

/** Orders names, with edge-2 before edge-10. */
export const byName = new Intl.Collator('en', { numeric: true }).compare;

export const serviceOf = (backend) => backend.split('/')[0];
export const regionOf = (backend) => backend.split('/')[1] ?? '';

/** What a drill does: `payments/us-east is unreachable`. */
export function drilled(drill) {
  const all = (drill.share ?? 1) >= 1 || !drill.share;
  const what = all ? drill.backend : `${percent(drill.share)} of ${drill.backend}`;
  const fault = {
    DRILL_FAULT_DEAD: 'is unreachable',
    DRILL_FAULT_ERROR: 'responds with 503',
    DRILL_FAULT_DELAY: `is delayed by ${span(drill.delay)}`,
  }[drill.fault];
  const pops = drill.pops?.length ? ` at ${drill.pops.join(', ')}` : '';
  return `${what} ${fault ?? 'fails'}${pops}`;
}

/** What callers of a service get, in figures. */
export function callers(traffic = {}, served = 'served') {
  const parts = [`${rate(traffic.succeededPerSecond)}/s ${served}`];
  const add = (value, what) => value > 0 && parts.push(`${rate(value)}/s ${what}`);
  add(traffic.failedPerSecond, 'failed');
  add(traffic.refusedPerSecond, 'rejected');
  add(traffic.shedPerSecond, 'of them shed');
  add(traffic.overQuotaPerSecond, 'over quota');
  add(traffic.shadowedPerSecond, 'would be moved or rejected in ENFORCE mode');
  return parts.join(', ');
}

/** Details of a backend that have no place of their own. */
export function notes(backend, now) {
  const all = [];
  const traffic = backend.traffic ?? {};
  if (backend.retryTime) all.push(`trial ${until(backend.retryTime, now)}`);
  for (const lease of backend.trialLeases ?? []) all.push(`trial at ${lease.agent}`);
  if (backend.trialSuccesses) all.push(`${count(backend.trialSuccesses, 'trial')} succeeded`);
  for (const pop of backend.pops ?? []) {
    all.push(`${pop.pop} ${stateOf(pop)} ${percent(pop.admission)}`);
  }
  if (backend.throttle !== undefined) all.push(`throttled to ${percent(backend.throttle)}`);
  if (backend.shedding) all.push(`shedding ${backend.shedding}`);
  if (backend.agentsOpenLocally && stateOf(backend) !== 'OPEN') {
    all.push(`local breaker open at ${count(backend.agentsOpenLocally, 'agent')}`);
  }
  if (traffic.queued > 0) all.push(`${traffic.queued} queued`);
  const notable = 0.05 * (traffic.demandPerSecond ?? 0);
  for (const [value, what] of [
    [traffic.retriesPerSecond, 'retries'],
    [traffic.clientGonePerSecond, 'abandoned by clients'],
  ]) {
    if (value > 0 && value >= notable) all.push(`${rate(value)}/s ${what}`);
  }
  const { override: over, drain } = backend;
  if (over) {
    const ends = until(over.expireTime, now);
    all.push(`${modeOf(over)} by ${over.actor}, expires ${ends}: ${over.reason}`);
  }
  if (drain) all.push(`drained by ${drain.actor}, expires ${until(drain.expireTime, now)}: ${drain.reason}`);
  return all;
}
