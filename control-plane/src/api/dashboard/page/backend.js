// One backend: why it is as it is, who sees it, and what comes next.

import { change } from './change.js';
import { h } from './draw.js';
import { endpoints } from './endpoints.js';
import { fold, summaryOf } from './fold.js';
import { graphs } from './graphs.js';
import { call, fleet, link, now } from './live.js';
import {
  avoided, condition, drillAt, facts, hurt, isUnreachable, label, linksOf, mayChange, next, shape, standby, table, time, toService, what, withCommands,
} from './parts.js';
import { chosen, timeline } from './timeline.js';
import { count, notes, percent, rate, reasonOf, sentence, since, span, version } from './words.js';

/** How old an explanation may be while figures change. */
const FRESH = 2000;

/** The same of its graph. */
const GRAPH_FRESH = 10000;

const HOW = {
  timeout: 'timeout', connect: 'failed connection', reset: 'broken response',
  http5xx: '5xx response', grpc: 'gRPC error', abandoned: 'client gave up waiting',
};

let shown = {};

export function backendPage(redraw, [service, region]) {
  const name = `${service}/${region}`;
  const backend = fleet.backends[name];
  if (shown.name !== name) shown = { name, at: 0, graphAt: 0, events: [] };
  if (!backend) return h('section', { class: 'headline warn' }, h('h1', {}, `Backend ${name} does not exist`));
  refresh(backend, redraw);
  const { answer, events, graph } = shown;
  const known = new Set(events.map((event) => event.id));
  const all = [...fleet.events.filter((event) => isAbout(event, name) && !known.has(event.id)), ...events]
    .sort((a, b) => (a.id < b.id ? 1 : -1));
  const is = condition(backend);
  const outage = fleet.outages[name];
  const causes = outage ? [] : fleet.incidents[service]?.causes?.filter((cause) => [name, undefined].includes(cause.backend)) ?? [];
  // The explanation begins with the outage, too.
  const explained = answer?.summary.slice(answer.outageSummary?.length) ?? backend.lastChange ?? '';
  return [
    h('section', { key: name, class: `headline ${is.tone}` },
      h('h1', {}, shape(is.shape, is.tone), name, h('span', { class: 'pill' }, label(is))),
      outage && h('p', { class: 'why lead' }, h('span', {}, withCommands(outage.summary)), h('a', { href: `#/outages/${outage.id}` }, 'Timeline as Markdown')),
      causes.map(({ summary }) => h('p', { class: 'why lead' }, sentence(summary))),
      standby(name) && h('p', { class: `why ${isUnreachable(name) ? 'lead' : ''}` }, standby(name)),
      h('p', { class: `why ${outage || causes.length || standby(name) ? 'faint' : ''}` }, explained),
      h('dl', { class: 'story' },
        h('div', {}, h('dt', {}, 'Impact'), h('dd', {}, hurt(service))),
        h('div', {}, h('dt', {}, 'Next'), h('dd', {}, next(backend))),
        fleet.incidents[service] && h('div', {}, h('dt', {}, 'Advice'), h('dd', {}, withCommands(fleet.incidents[service].advice)))),
      shown.error && h('p', { class: 'error', role: 'alert' }, shown.error),
      actions(backend)),
    h('div', { key: 'panels', class: 'panels' },
      timeline(backend, all, graph ? Date.parse(graph.configureTime) : now(), redraw), endpoints(name, redraw),
      h('div', { key: 'graphs', class: 'graphs wide' }, graphs(graph?.points ?? [], all, chosen)), answer && [how(answer), state(backend, answer)],
      answer?.evidence && vantages(answer.evidence), history(all)),
  ];
}

/** Events of a backend, of its service as a whole, and changes of the fleet file. */
const isAbout = (event, name) => (event.backend ? event.backend === name
  : event.service === name.split('/')[0] || event.kind === 'EVENT_KIND_CONFIG_APPLIED');

/** Those that are kept. Of the fleet's, only the newest are looked through. */
async function eventsOf(name) {
  const queries = [{ backend: name }, { service: name.split('/')[0] }, {}];
  const pages = await Promise.all(queries.map((query) => call('FleetService/ListEvents', { ...query, pageSize: 600 })));
  const all = pages.flatMap((page) => page.events).filter((event) => isAbout(event, name));
  return [...new Map(all.map((event) => [event.id, event])).values()];
}

async function refresh(backend, redraw) {
  const of = shown;
  if (of.isAsking || !link.isUp || Date.now() - of.at < FRESH) return;
  of.isAsking = true;
  try {
    of.answer = await call('FleetService/ExplainBackend', { name: of.name });
    if (Date.now() - of.graphAt >= GRAPH_FRESH) {
      [of.graph] = (await call('HistoryService/ListGraphs', { backend: of.name })).graphs;
      of.graphAt = Date.now();
    }
    if (!of.hasEvents) of.events = await eventsOf(of.name);
    of.hasEvents = true;
    of.error = '';
  } catch (error) {
    of.error = error.message;
  }
  of.at = Date.now();
  of.isAsking = false;
  redraw();
}

function actions(backend) {
  const [service] = backend.name.split('/');
  const target = { backend: backend.name, service, plan: fleet.services[service]?.proposedPlan, drill: drillAt(backend.name) };
  const act = (kind, text, grave) => h('button', {
    key: kind, type: 'button', class: grave && 'grave', onclick: () => change(kind, target),
  }, text);
  return h('footer', {}, mayChange(service) && [
    target.plan && act('approve', 'Approve the plan…'),
    backend.override ? act('clear', 'Clear the override…') : [
      act('open', 'Force open…', true), act('close', 'Force closed…'), act('shadow', 'SHADOW mode…')],
    backend.drain ? act('undrain', 'End the drain…') : act('drain', 'Drain…'), target.drill ? act('stop', 'Stop the drill…') : act('drill', 'Drill…'),
  ], h('a', { class: 'button', href: toService(service) }, 'Routes and settings'), linksOf(backend.name));
}

function how({ failures = {}, backend }) {
  const overloads = Number(backend.traffic?.outcomes?.overloads ?? 0);
  const kinds = Object.entries(HOW).map(([name, words]) => [Number(failures?.[name] ?? 0), words]);
  kinds.push([overloads, 'overload response (503 or 429)']);
  const found = kinds.filter(([n]) => n > 0).sort(([a], [b]) => b - a);
  const most = found[0]?.[0];
  return h('section', { class: 'panel' },
    h('header', {}, h('h2', {}, 'Failures by type'), h('span', { class: 'faint' }, 'last 10 s')),
    found.length ? h('ul', { class: 'bars' }, found.map(([n, words]) => h('li', { key: words, '--share': n / most },
      h('b', {}, n), h('span', {}, n === 1 ? words : words.replace(/\b(client|response|timeout|connection|error)\b/, '$1s')))))
      : h('p', { class: 'faint' }, 'No requests failed.'));
}

function state(backend, { backend: exact, policy, evidence, configRevision }) {
  const traffic = exact.traffic ?? {};
  return h('section', { class: 'panel wide state' }, h('header', {}, h('h2', {}, 'State')), facts([
    ['time in this state', since(backend.stateTime, now())],
    ['admission', percent(backend.drain ? 0 : backend.admission)],
    ['latency', traffic.latencyP99 && `p50 ${span(traffic.latencyP50)}, p99 ${span(traffic.latencyP99)}`],
    ['in flight', traffic.inFlight],
    ['rejected', `${rate(traffic.rejectedPerSecond)}/s`],
    ['capacity', backend.capacityPerSecond && `${rate(backend.capacityPerSecond)}/s`],
    ['trips', backend.trips && `${backend.trips} consecutive`],
    ['note', [avoided(backend.name), ...notes(backend, now())].filter(Boolean).join('; ')],
    ['evidence', evidence && `${reasonOf(evidence.rule)}: score ${evidence.score.toFixed(1)} (threshold ${evidence.scoreThreshold.toFixed(1)})`],
    ['opens at', policy && `${percent(policy.failureRateThreshold)} failures over ${span(policy.window)}, with at least ${count(policy.minRequestVolume, 'request')}`],
    ['stays open', policy && `for ${span(policy.openDuration)}, backing off to ${span(policy.maxOpenDuration)}; closes after ${count(policy.halfOpenSuccesses, 'successful trial')}; ramps up over ${span(policy.rampDuration)}`],
    ['decision', `${version(backend.version)}, configuration revision ${configRevision}`],
  ]));
}

function vantages({ pops, suspects, popsFailing, popsActive, popsNeeded, coverage }) {
  const vote = (pop) => (pop.failing ? ['failing (POP scope)', 'OPEN', 'bad'] : pop.votesFailing ? ['failing', 'PART', 'warn'] : ['healthy', 'CLOSED', 'good']);
  return h('section', { class: 'panel wide evidence' },
    h('header', {}, h('h2', {}, 'Evidence by POP'), h('span', { class: 'faint' },
      `${popsFailing} of ${popsActive} active POPs see the problem, ${popsNeeded} needed; ${percent(coverage)} of agents are reporting`)),
    pops.length > 0 && table('Evidence by POP', ['POP', 'Vote', 'Failed or slow', 'Requests', 'Agents', 'Score', 'Excluded agent'], pops.map((pop) => {
      const [word, form, tone] = vote(pop);
      return { key: pop.pop, cells: [pop.pop, h('span', { class: `badge ${tone}` }, shape(form, tone), word), pop.bad, pop.requests, pop.agents, pop.score.toFixed(1), pop.leftOutAgent || '–'] };
    })),
    suspects.length > 0 && [
      h('h3', {}, 'Suspect agents, whose failures no other agent confirms'),
      table('Suspect agents', ['Agent', 'POP', 'Failed or slow', 'Requests', 'Score'], suspects.map((one) => (
        { key: one.agent, tone: 'warn', cells: [one.agent, one.pop, one.bad, one.requests, one.score.toFixed(1)] }))),
    ]);
}

function history(events) {
  return h('section', { class: 'panel wide' }, h('header', {}, h('h2', {}, 'History'),
    h('a', { href: `#/events?q=${encodeURIComponent(shown.name)}` }, 'All events')),
  events.length ? table('History', ['Time (UTC)', 'Event', 'Summary'], fold(events).slice(0, 30).map(({ event, ...repeats }) => (
    { key: event.id, cells: [h('a', { href: `#/events/${event.id}` }, time(event.eventTime)), what(event), summaryOf({ event, ...repeats })] })))
    : h('p', { class: 'faint' }, 'This backend has no events.'));
}
