// Where traffic flows, from POP to region, and what spills over.

import { h } from './draw.js';
import { fleet } from './live.js';
import { isOf, isWriteRegion } from './parts.js';
import { byName, percent, rate, regionOf, serviceOf } from './words.js';

/** POPs that are drawn, those with the most traffic. */
const DRAWN = 16;

/** Sizes in the drawing's own units. */
const [WIDTH, ROW, GAP, BAR, TEXT] = [420, 30, 30, 7, 92];

/** Requests a second by POP and region. They spill where the POP's home is another region, and this one gets no writes. */
function all(owner) {
  const order = Object.fromEntries((fleet.all.pops ?? []).map((pop) => [pop.pop, pop.regionOrder ?? []]));
  const found = new Map();
  for (const backend of Object.values(fleet.backends).filter(({ name }) => isOf(owner, serviceOf(name)))) {
    const region = regionOf(backend.name);
    for (const { pop, requestsPerSecond } of backend.popTraffic ?? []) {
      const has = (name) => fleet.backends[`${serviceOf(backend.name)}/${name}`];
      const own = (order[pop] ?? []).filter(has);
      const origin = fleet.services[serviceOf(backend.name)]?.plan?.origins?.find((one) => `${one.regionOrder}` === `${own}`);
      const isSole = isWriteRegion(backend.name) && fleet.writeRegions[serviceOf(backend.name)].regions.length === 1;
      const home = isSole ? region : own[origin?.home ?? 0] ?? region;
      const key = `${pop} ${region}`;
      const flow = found.get(key) ?? { key, pop, region, home: 0, spilled: 0 };
      flow[home === region ? 'home' : 'spilled'] += requestsPerSecond;
      found.set(key, flow);
    }
  }
  return [...found.values()];
}

/** Names with their totals, the largest first, and where each begins. Both sides have `rows` and one scale. */
function side(flows, name, rows) {
  const sums = new Map();
  for (const flow of flows) {
    sums.set(flow[name], (sums.get(flow[name]) ?? 0) + flow.home + flow.spilled);
  }
  const ends = [...sums].map(([of, sum]) => ({ of, sum })).sort((a, b) => b.sum - a.sum || byName(a.of, b.of));
  const all = ends.reduce((sum, end) => sum + end.sum, 0) || 1;
  const scale = (rows * ROW) / all;
  let y = ((rows - ends.length) * GAP) / 2;
  for (const end of ends) {
    Object.assign(end, { y, height: end.sum * scale, used: 0, scale });
    y += end.height + GAP;
  }
  return new Map(ends.map((end) => [end.of, end]));
}

export function flows(owner) {
  const found = all(owner);
  const shed = Object.entries(fleet.services).filter(([name]) => isOf(owner, name))
    .filter(([, { traffic }]) => traffic?.refusedPerSecond > 0 || traffic?.overQuotaPerSecond > 0);
  return h('section', { class: 'flows' },
    h('header', {}, h('h2', {}, 'Traffic from POP to region'),
      h('span', { class: 'key' }, h('i', { class: 'home' }), 'preferred', h('i', { class: 'spilled' }), 'failed over')),
    found.length ? drawing(found) : h('p', { class: 'faint' }, 'No requests in the last ten seconds.'),
    shed.length > 0 && h('ul', { class: 'shed' }, shed.map(([name, { traffic }]) => h('li', {},
      h('b', {}, name), ` is rejecting ${rate((traffic.refusedPerSecond ?? 0) + (traffic.overQuotaPerSecond ?? 0))}/s`,
      traffic.shedPerSecond > 0 && `, ${rate(traffic.shedPerSecond)}/s because no region has spare capacity`,
      traffic.overQuotaPerSecond > 0 && `, ${rate(traffic.overQuotaPerSecond)}/s because of its quota`))));
}

function drawing(found) {
  const busiest = [...side(found, 'pop', DRAWN).keys()].slice(0, DRAWN);
  const drawn = found.filter((flow) => busiest.includes(flow.pop));
  const most = Math.max(busiest.length, new Set(drawn.map((flow) => flow.region)).size);
  const height = most * (ROW + GAP) - GAP;
  const [pops, regions] = [side(drawn, 'pop', most), side(drawn, 'region', most)];
  const [from, to] = [TEXT, WIDTH - TEXT];
  drawn.sort((a, b) => regions.get(a.region).y - regions.get(b.region).y || pops.get(a.pop).y - pops.get(b.pop).y);
  const ribbons = drawn.flatMap((flow) => ['home', 'spilled'].filter((kind) => flow[kind] > 0).map((kind) => {
    const [left, right] = [pops.get(flow.pop), regions.get(flow.region)];
    const take = (end) => {
      const thick = flow[kind] * end.scale;
      const y = end.y + end.used;
      end.used += thick;
      return [y, y + thick];
    };
    const [[a, b], [c, d]] = [take(left), take(right)];
    const [x, z, middle] = [from + BAR, to - BAR, (from + to) / 2];
    const f = (n) => n.toFixed(1);
    return h('path', {
      key: `${flow.key} ${kind}`, class: `ribbon ${kind}`,
      d: `M${x} ${f(a)}C${middle} ${f(a)} ${middle} ${f(c)} ${z} ${f(c)}V${f(d)}C${middle} ${f(d)} ${middle} ${f(b)} ${x} ${f(b)}Z`,
    }, h('title', {}, `${flow.pop} → ${flow.region}: ${rate(flow[kind])}/s${kind === 'spilled' ? ', failed over' : ''}`));
  }));
  const end = (x, textX, anchor) => ({ of, sum, y, height: tall }) => [
    h('rect', { key: `bar ${anchor} ${of}`, class: 'bar', x, y: y.toFixed(1), width: BAR, height: Math.max(tall, 2).toFixed(1), rx: 2 }),
    h('text', { key: `name ${anchor} ${of}`, x: textX, y: (y + tall / 2).toFixed(1), 'text-anchor': anchor }, h('tspan', { x: textX, dy: '-0.1em' }, of),
      h('tspan', { class: 'faint', x: textX, dy: '1.15em' }, `${rate(sum)}/s`)),
  ];
  const spilled = drawn.reduce((sum, flow) => sum + flow.spilled, 0);
  const sum = drawn.reduce((all, flow) => all + flow.home + flow.spilled, 0);
  const label = drawn.map((flow) => `${flow.pop} to ${flow.region} ${rate(flow.home + flow.spilled)}/s`).join(', ');
  return [
    h('svg', { viewBox: `0 -8 ${WIDTH} ${height + 32}`, role: 'img', 'aria-label': label },
      ribbons, [...pops.values()].map(end(from, from - 10, 'end')),
      [...regions.values()].map(end(to - BAR, to + 10, 'start'))),
    h('p', { class: spilled ? 'warn' : 'faint' }, spilled
      ? `${percent(spilled / sum)} of traffic has failed over from its preferred region.`
      : 'All traffic goes to its preferred region.'),
  ];
}
