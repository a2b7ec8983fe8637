// The frame around the pages: where one is, how old the picture is, who one is.

import { agentsPage } from './agents.js';
import { backendPage } from './backend.js';
import { byHand, byHandPage } from './by-hand.js';
import { draw, h } from './draw.js';
import { eventsPage } from './events.js';
import { fleetPage } from './fleet.js';
import { harmed } from './incidents.js';
import { fleet, follow, hasToken, problems, link, logIn, onChange } from './live.js';
import { outagesPage } from './outages.js';
import { condition, isLately, links, shape } from './parts.js';
import { regionsPage } from './regions.js';
import { servicePage } from './service.js';
import { count, duration } from './words.js';

const PAGES = { '': fleetPage, backend: backendPage, service: servicePage, regions: regionsPage, outages: outagesPage, agents: agentsPage, events: eventsPage, 'by-hand': byHandPage };

/** The picture counts as live when it is younger. */
const LIVE = 3500;

const root = document.getElementById('root');
const news = document.getElementById('news');
let states = null;
let isDue = false;

/** Draws with the next frame, however often it is asked to. */
function redraw() {
  if (isDue) return;
  isDue = true;
  requestAnimationFrame(() => { isDue = false; show(); });
}

function place() {
  const [path, query] = location.hash.slice(2).split('?');
  const [page, ...rest] = path.split('/').map(decodeURIComponent);
  return { page, rest, query: new URLSearchParams(query) };
}

function show() {
  const { page, rest, query } = place();
  const body = PAGES[page] ?? fleetPage;
  draw(root, [top(page), notice(),
    h('main', { id: 'main', tabindex: '-1', key: `page ${page}` },
      link.heard ? body(redraw, rest, query) : !link.login && h('p', { class: 'waiting' }, 'Waiting for the control plane…'))]);
  tell();
}

function top(page) {
  const ill = Object.values(fleet.agents).filter((agent) => (agent.lost ? isLately(agent) : !agent.inSync || fleet.hosts[agent.name]?.fileError)).length;
  const outages = Object.values(fleet.outages).filter((outage) => !outage.drillId).length;
  const hands = Object.values(byHand()).flat().length;
  const tab = (of, text, n, tone) => h('a', { href: `#/${of}`, 'aria-current': (page === of || (!of && ['backend', 'service'].includes(page))) && 'page' },
    text, n > 0 && h('span', { class: `count ${tone}` }, n));
  const { name, role } = link.caller;
  const skip = (event) => {
    event.preventDefault();
    document.getElementById('main').focus();
  };
  const ask = () => {
    link.login = 'To make changes, log in with a token that has the operator role.';
    redraw();
  };
  return h('header', { class: 'top', key: 'top' },
    h('a', { class: 'skip', href: '#main', onclick: skip }, 'Skip to content'),
    h('a', { class: 'brand', href: '#/' }, h('svg', { viewBox: '0 0 32 32', 'aria-hidden': 'true' },
      h('path', { d: 'M5 25h7c6 0 5-17 15-17' }), h('path', { d: 'M5 16h6M5 7h9' })), 'Rampmeter'),
    h('nav', { 'aria-label': 'Pages' }, tab('', 'Fleet'), tab('regions', 'Regions'), tab('outages', 'Outages', outages, 'bad'), tab('agents', 'Agents', ill, 'warn'), tab('events', 'Events'), tab('by-hand', 'Manual actions', hands, 'hand')),
    h('span', { class: 'right' }, links(), age(),
      !hasToken() && !name && role === 'viewer' && h('button', { type: 'button', class: 'plain', onclick: ask }, 'Log in'),
      hasToken() && h('button', { type: 'button', class: 'plain', title: role && `role ${role}`, onclick: () => logIn('') }, `Log out ${name ?? ''}`)));
}

function age() {
  const old = Date.now() - link.heard;
  const isLive = link.isUp && old < LIVE;
  return link.heard > 0 && h('span', { class: `age ${isLive ? 'good' : 'bad'}` },
    shape(isLive ? 'CLOSED' : 'PART', isLive ? 'good' : 'bad'), isLive ? 'live' : `${duration(Math.floor(old / 1000) * 1000)} old`);
}

function notice() {
  if (link.login) return login();
  if (link.heard && !link.isUp) {
    return h('p', { class: 'notice', role: 'alert', key: 'notice' }, shape('PART', 'warn'),
      'The control plane is not responding. Gateways keep applying its last decisions. Showing the last known state while reconnecting.');
  }
  if (!link.heard && link.error) return h('p', { class: 'notice', role: 'alert', key: 'notice' }, shape('PART', 'warn'), `${link.error}; retrying`);
  const partial = problems().filter(({ kind }) => kind === 'PROBLEM_KIND_PARTIAL_VIEW').map(({ text }) => text).join('. ');
  if (partial) return h('p', { class: 'notice', role: 'alert', key: 'notice' }, shape('PART', 'warn'), partial);
  return link.isOld && h('p', { class: 'notice', key: 'notice' }, 'The control plane has a newer version of this page.',
    h('button', { type: 'button', onclick: () => location.reload() }, 'Reload'));
}

function login() {
  const submit = (event) => {
    event.preventDefault();
    const field = event.target.elements.token;
    logIn(field.value.trim());
    field.value = '';
    redraw();
  };
  return h('form', { class: 'login', key: 'login', onsubmit: submit }, h('h1', {}, 'Log in'),
    h('p', { role: 'alert' }, link.login),
    isSecureContext ? [
      h('label', {}, h('span', {}, 'Token'), h('input', { name: 'token', type: 'password', required: true, autocomplete: 'off' })),
      h('p', { class: 'faint' }, 'An admin can create a token with ', h('code', {}, `rampctl token create --name YOU --role ${link.isUp ? 'operator' : 'viewer'}`),
        '. The browser keeps the token until you close this tab.'),
      h('button', { type: 'submit', class: 'main' }, 'Log in'),
    ] : h('p', {}, 'A token must not be sent unencrypted: ', h('a', { href: location.href.replace('http:', 'https:') }, 'open this page over HTTPS')));
}

/** Says aloud which backends changed their state, and shows in the tab what is affected or down. */
function tell() {
  const now = new Map(Object.values(fleet.backends).map((one) => [one.name, condition(one).word]));
  const open = [...now.values()].filter((word) => /^(HALF_)?OPEN$/.test(word)).length;
  const affected = harmed('').length;
  const title = affected ? `${count(affected, 'service')} affected – Rampmeter` : open ? `${open} down – Rampmeter` : 'Rampmeter';
  if (document.title !== title) document.title = title;
  const changed = states && [...now].filter(([name, word]) => states.has(name) && states.get(name) !== word);
  if (changed?.length) news.textContent = changed.slice(0, 5).map(([name, word]) => `${name} is ${word}`).join(', ');
  states = now;
}

addEventListener('hashchange', () => {
  scrollTo(0, 0);
  show();
  document.getElementById('main').focus({ preventScroll: true });
});
addEventListener('keydown', (event) => {
  const isTyping = event.target.matches('input, select, textarea') || event.ctrlKey || event.metaKey || event.altKey;
  const find = document.querySelector('.find');
  if (event.key === '/' && !isTyping && find && !document.querySelector('dialog[open]')) {
    event.preventDefault();
    find.focus();
  }
});
onChange(redraw);
// Ages count on while nothing arrives.
setInterval(() => { if (Date.now() - link.heard > 1500) redraw(); }, 1000);
show();
follow();
