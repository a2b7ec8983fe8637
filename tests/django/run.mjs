// Starts the example of docs/guides/gateway.md on free ports, and uses it as visitors do.

import assert from 'node:assert/strict';
import { execFileSync, spawn, spawnSync } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as pause } from 'node:timers/promises';

const { chromium } = createRequire(join(process.env.HOME_OF_TOOLS, 'x.js'))('playwright-core');
const dir = mkdtempSync(join(tmpdir(), 'rampmeter-django-'));
const SHOP = 'https://shop.example.com';

async function freePort() {
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = server.address();
  await once(server.close(), 'close');
  return port;
}

const [http, https, django] = [await freePort(), await freePort(), await freePort()];
const blocks = readFileSync('docs/guides/gateway.md', 'utf8').split('```yaml\n');
for (const [at, name] of [[1, 'host.yaml'], [2, 'fleet.yaml']]) {
  const text = blocks[at].split('```')[0]
    .replace('0.0.0.0:80', `127.0.0.1:${http}`)
    .replace('0.0.0.0:443', `127.0.0.1:${https}`)
    .replaceAll('127.0.0.1:8000', `127.0.0.1:${django}`)
    .replaceAll('/etc/letsencrypt/live/shop.example.com', dir)
    .replace('10.8.0.0/16', '127.0.0.1/32');
  writeFileSync(join(dir, name), text);
}
const certificate = 'req -x509 -newkey rsa:2048 -nodes -subj /CN=shop -addext subjectAltName=DNS:shop.example.com';
execFileSync('openssl', `${certificate} -keyout privkey.pem -out fullchain.pem`.split(' '), { cwd: dir, stdio: 'ignore' });

function curl(...words) {
  const ports = [[80, http], [443, https]].flatMap(([port, own]) => ['--connect-to', `:${port}:127.0.0.1:${own}`]);
  const trust = ['--noproxy', '*', '--cacert', join(dir, 'fullchain.pem')];
  return spawnSync('curl', ['-si', ...ports, ...trust, ...words], { encoding: 'utf8' }).stdout;
}

async function until(what, holds) {
  for (const start = Date.now(); !holds(); await pause(100)) {
    assert(Date.now() - start < 60_000, `it never happens that ${what}`);
  }
}

const quiet = { stdio: 'ignore' };
const application = spawn('/usr/bin/python3', ['tests/django/shop.py', `127.0.0.1:${django}`, join(dir, 'db')], quiet);
const flags = '--host-config host.yaml --config fleet.yaml --pop fra1 --admin 127.0.0.1:0'.split(' ');
const agent = spawn(process.env.AGENT, flags, { cwd: dir, stdio: ['ignore', 'ignore', 'inherit'] });
const rules = `MAP *:80 127.0.0.1:${http}, MAP *:443 127.0.0.1:${https}`;
const browser = await chromium.launch({
  executablePath: '/usr/bin/chromium',
  args: ['--no-sandbox', '--no-proxy-server', `--host-resolver-rules=${rules}`],
});
try {
  await until('Django listens', () => curl(`http://127.0.0.1:${django}/`).includes('Shop'));
  await until('the agent serves', () => curl(`${SHOP}/`).includes('Shop'));
  assert.match(curl('http://shop.example.com/a?b'), /^HTTP\/1.1 308.*location: https:\/\/shop.example.com\/a\?b/s);
  for (const path of ['/admin/', '//admin/login/', '/static/../admin/']) {
    const stranger = curl('--interface', '127.0.0.2', '--path-as-is', SHOP + path);
    assert.match(stranger, /^HTTP\/2 403.*strict-transport-security/s);
  }
  assert.match(curl('-X', 'PUT', '-H', 'x-user: ana', `${SHOP}/api/who`), /^HTTP\/2 401/);

  const page = await (await browser.newContext({ ignoreHTTPSErrors: true })).newPage();
  const home = await page.goto('http://shop.example.com/');
  assert.equal(page.url(), `${SHOP}/`);
  assert.equal(home.headers()['strict-transport-security'], 'max-age=31536000');
  assert.equal(home.headers()['content-encoding'], 'gzip');

  await page.goto(`${SHOP}/api/who`);
  assert.match(page.url(), /\/login\?rd=/);
  await page.fill('[name=username]', 'ana');
  await page.fill('[name=password]', 'of this test');
  await page.$eval('form', (form) => form.setAttribute('action', ''));
  await page.click('[type=submit]');
  await page.waitForURL(`${SHOP}/api/who`);
  assert.match(await page.innerText('body'), /"user": "ana"/);

  await page.goto(`${SHOP}/admin/`);
  assert.match(await page.innerText('body'), /Site administration/);
  await page.screenshot({ path: join(process.env.HOME_OF_TOOLS, 'django.png') });

  // Any page will do for an origin: this one is the agent's 404.
  const putFrom = async (origin) => {
    await page.goto(origin);
    return page.evaluate(async (url) => {
      const request = { method: 'PUT', credentials: 'include', headers: { 'content-type': 'application/json' } };
      const answer = await fetch(url, request).catch(() => null);
      return answer && { status: answer.status, ...(await answer.json()) };
    }, `${SHOP}/api/who`);
  };
  assert.deepEqual(await putFrom('https://app.example.com/'), { status: 200, user: 'ana', method: 'PUT' });
  assert.equal(await putFrom('https://other.example.com/'), null);
  application.kill();
  await once(application, 'exit');
  assert.equal((await putFrom('https://app.example.com/')).reason, 'auth_unavailable');
  console.log('the example works');
} finally {
  await browser.close();
  application.kill();
  agent.kill();
  rmSync(dir, { recursive: true });
}
