// What the control plane says: its feed, and calls to its API.

const TOKEN = 'rampmeter-token';

/** The longest pause before the next attempt. */
const PATIENCE = 5000;

/** Without a message for so long, the connection is dead. */
const SILENCE = 10000;

/** How long a page that nobody sees keeps its feed: browsers have few connections to a host. */
const HIDDEN = 30000;

/** What the feed sends by name. */
const KINDS = ['services', 'backends', 'agents', 'refused', 'incidents', 'outages', 'regionOutages', 'hosts', 'endpointDrains', 'endpointCounts', 'standbys', 'rollouts', 'splits', 'owners', 'unrouted', 'writeRegions'];

/** The newest events that are kept. */
const EVENTS = 5000;

/** The fleet as of the last message. Its messages are the API's, by name. */
export const fleet = {
  all: {}, services: {}, backends: {}, agents: {}, refused: {}, outages: {}, hosts: {}, endpointDrains: {}, events: [], links: [],
  incidents: {}, regionOutages: {}, rollouts: {}, splits: {}, owners: {}, unrouted: {}, endpointCounts: {}, standbys: {}, writeRegions: {},
};

/** How this page stands to the control plane. */
export const link = {
  /** This browser's time of the last message; 0: there was none. */
  heard: 0,
  isUp: false,
  /** Why a login is needed, or the last error. */
  login: '',
  error: '',
  /** Whose token it is, and the role. */
  caller: {},
  /** The owners whose services the caller may change, if not all. */
  owns: [],
  /** The control plane has another version of this page. */
  isOld: false,
};

let offset = 0;
let page = '';
let tell = () => {};
let reading = new AbortController();
let wake = () => {};

/** The time by the control plane's clock, which the API's times are of. */
export const now = () => Date.now() + offset;

export const onChange = (listener) => { tell = listener; };

const token = () => sessionStorage.getItem(TOKEN);
export const hasToken = () => Boolean(token());

/** Logs in with a token, or out with none. */
export function logIn(text) {
  if (text) sessionStorage.setItem(TOKEN, text);
  else sessionStorage.removeItem(TOKEN);
  link.login = '';
  reading.abort();
  wake();
}

function headers(more) {
  return token() ? { authorization: `Bearer ${token()}`, ...more } : more;
}

async function refusal(response) {
  const error = await response.json().catch(() => ({}));
  const message = error.message ?? `the control plane responded with status ${response.status}`;
  if (response.status === 401) link.login = message;
  return Object.assign(new Error(message), { code: error.code, breakGlass: error.breakGlass });
}

/** Calls a method of the API, such as `FleetService/ExplainBackend`. */
export async function call(method, body = {}) {
  const response = await fetch(`/rampmeter.v1.${method}`, {
    method: 'POST',
    headers: headers({ 'content-type': 'application/json' }),
    body: JSON.stringify(body),
  }).catch(() => { throw new Error('the control plane is not responding'); });
  if (!response.ok) throw await refusal(response);
  const result = await response.json();
  const reached = response.headers.get('rampmeter-reached');
  return reached ? { ...result, warnings: [...(result.warnings ?? []), reached] } : result;
}

/** Reads the feed for ever; after an interruption it begins with the whole picture again. */
export async function follow() {
  let pause = 250;
  for (;;) {
    await seen();
    const before = link.heard;
    try {
      await read();
    } catch (error) {
      link.error = error.message;
    }
    link.isUp = false;
    tell();
    pause = link.heard > before ? 250 : Math.min(2 * pause, PATIENCE);
    const asked = new Promise((done) => { wake = done; });
    // With jitter, as all pages come back at once after a restart.
    const waited = new Promise((done) => { setTimeout(done, pause * (0.5 + Math.random() / 2)); });
    await (link.login ? asked : Promise.race([asked, waited]));
  }
}

/** Waits until somebody may see the page. */
const seen = () => new Promise((done) => {
  if (!document.hidden) done();
  else document.addEventListener('visibilitychange', () => done(), { once: true });
});

async function read() {
  reading = new AbortController();
  const { signal } = reading;
  let timer = 0;
  const expect = () => {
    clearTimeout(timer);
    timer = setTimeout(() => reading.abort(), SILENCE);
  };
  let hidden = 0;
  const look = () => {
    clearTimeout(hidden);
    if (document.hidden) hidden = setTimeout(() => reading.abort(), HIDDEN);
  };
  document.addEventListener('visibilitychange', look, { signal });
  try {
    expect();
    const accept = { accept: 'text/event-stream' };
    const response = await fetch('/dashboard/feed', { headers: headers(accept), signal });
    if (!response.ok) throw await refusal(response);
    link.login = '';
    call('IdentityService/GetCaller').then((caller) => { link.caller = caller; tell(); }, tell);
    call('ConfigService/ListOwners').then(({ owners }) => {
      link.owns = owners.filter(({ role }) => ['operator', 'admin'].includes(role)).map(({ name }) => name);
      tell();
    }, tell);
    const texts = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let text = '';
    for (;;) {
      const { value, done } = await texts.read();
      if (done) throw new Error('the control plane closed the connection');
      expect();
      text += value;
      for (let end; (end = text.indexOf('\n\n')) >= 0; text = text.slice(end + 2)) {
        take(JSON.parse(text.slice('data: '.length, end)));
      }
    }
  } finally {
    clearTimeout(timer);
    clearTimeout(hidden);
    reading.abort();
  }
}

function take(message) {
  link.heard = Date.now();
  link.isUp = true;
  link.error = '';
  offset = message.time - link.heard;
  if (message.whole) {
    for (const kind of KINDS) fleet[kind] = {};
    fleet.events = [];
    fleet.links = message.links ?? [];
    link.isOld = page !== '' && page !== message.page;
    page ||= message.page;
  }
  for (const kind of KINDS) {
    if (message[kind]) merge(kind, message[kind]);
  }
  if (message.fleet) fleet.all = changed(message.whole ? {} : fleet.all, message.fleet.all);
  if (message.events) fleet.events = [...message.events, ...fleet.events].slice(0, EVENTS);
  tell();
}

function merge(kind, changes) {
  const all = { ...fleet[kind] };
  for (const [name, fields] of Object.entries(changes)) {
    if (fields === null) delete all[name];
    else all[name] = changed(all[name], fields);
  }
  fleet[kind] = all;
}

/** A new object, so that whoever holds the old one sees that it is one. */
function changed(before, fields) {
  const after = { ...before, ...fields };
  for (const name in fields) if (fields[name] === null) delete after[name];
  return after;
}

/** Returns the fleet's problems, each with its text and its subject. */
export const problems = () => (fleet.all.problems ?? []).map((text, i) => ({ text, ...fleet.all.problemSubjects?.[i] }));
