// Opens the dashboard of a small fleet, breaks a backend under it, and does what an operator does.

import assert from 'node:assert/strict';
import { existsSync, mkdirSync, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join } from 'node:path';

import { checkBadEndpoint, checkStandby, checkStatusCodes } from './causes.mjs';
import { measureCost } from './cost.mjs';
import { startFleet } from './fleet.mjs';
import { checkIncidents } from './incidents.mjs';
import { checkListings } from './listing.mjs';
import { checkRegionOutages } from './regions.mjs';
import { checkRollouts } from './rollouts.mjs';
import { checkWrites } from './writes.mjs';

const tools = createRequire(join(process.env.HOME_OF_TOOLS, 'x.js'));
const { chromium } = tools('playwright-core');
const axe = readFileSync(tools.resolve('axe-core/axe.min.js'), 'utf8');
const BROWSERS = ['/usr/bin/chromium', '/usr/bin/chromium-browser', '/usr/bin/google-chrome'];
const PICTURES = join(process.env.HOME_OF_TOOLS, 'pictures');
const BACKEND = 'payments/us-east';
const REASON = 'its database moves';

mkdirSync(PICTURES, { recursive: true });
const browser = await chromium.launch({ executablePath: BROWSERS.find(existsSync), args: ['--no-sandbox'] });
const fleet = await startFleet();
const errors = [];
let isRestarting = false;
let [passed, failed] = [0, 0];

async function test(name, body) {
  const start = Date.now();
  try {
    const found = await body();
    passed += 1;
    console.log(`ok    ${name}${found ? `: ${found}` : ''} (${Date.now() - start} ms)`);
  } catch (error) {
    failed += 1;
    console.log(`FAIL  ${name}: ${error.stack}`);
  }
}

const until = async (what, check) => {
  const end = Date.now() + 60_000;
  for (;;) {
    const found = await check().catch(() => null);
    if (found) return found;
    assert(Date.now() < end, `${what}: not within a minute; the control plane's log: ${fleet.log()}`);
    await new Promise((done) => { setTimeout(done, 50); });
  }
};

const page = await browser.newPage({ viewport: { width: 1280, height: 800 }, colorScheme: 'dark' });
page.on('pageerror', (error) => errors.push(error.message));
page.on('console', (message) => {
  // A browser notes each call that nobody answers, as while the control plane restarts.
  const isAway = isRestarting && message.text().includes('net::ERR_');
  if (['error', 'warning'].includes(message.type()) && !isAway) errors.push(message.text());
});

const at = (hash) => page.evaluate((to) => { location.hash = to; }, hash);

async function checkAccess() {
  await page.evaluate(axe);
  const { violations } = await page.evaluate(() => globalThis.axe.run());
  const serious = violations.filter(({ impact }) => ['serious', 'critical'].includes(impact));
  assert.deepEqual(serious.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`), []);
}

/** A picture of each width and scheme, each checked for people who see or hear it differently. */
async function picture(name, hash) {
  await at(hash);
  for (const colorScheme of ['dark', 'light']) {
    await page.emulateMedia({ colorScheme });
    for (const [width, height] of [[400, 860], [1280, 800], [1920, 1080]]) {
      await page.setViewportSize({ width, height });
      await page.waitForTimeout(300);
      await page.screenshot({ path: join(PICTURES, `${name}-${width}-${colorScheme}.png`) });
      const wide = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
      assert(wide <= 0, `${name} is ${wide} px too wide at ${width}`);
    }
    await checkAccess();
  }
  await page.emulateMedia({ colorScheme: 'dark' });
  await page.setViewportSize({ width: 1280, height: 800 });
}

try {
  await until('traffic flows', async () => {
    const { services } = await fleet.call('FleetService/ListServices');
    return services.length > 0 && services.every(({ traffic }) => traffic.succeededPerSecond > 5);
  });
  await test('it shows a healthy fleet', async () => {
    await page.goto(fleet.url);
    await page.waitForSelector('h1:has-text("backends healthy")', { timeout: 60_000 });
    await page.waitForSelector('.ribbon');
    await picture('well', '#/');
  });
  const session = { page, fleet, picture, at };
  await test('it says that writes wait, and an operator moves them', () => checkWrites(session));
  await test('it names an unreachable standby', () => checkStandby(session));
  await test('it names a bad endpoint, and an operator drains it', () => checkBadEndpoint(session));
  await test('it names a service that returns only 404', () => checkStatusCodes(session));
  await test('it shows a broken backend within a second', async () => {
    await at('#/');
    await fleet.script(BACKEND, 'refuse');
    const seen = page.waitForSelector(`.cell.bad[href="#/backend/${BACKEND}"]`, { timeout: 60_000 }).then(() => Date.now());
    const shown = await seen;
    const { events } = await fleet.call('FleetService/ListEvents', { backend: BACKEND });
    const opened = events.findLast(({ toState }) => toState === 'BREAKER_STATE_OPEN');
    const took = shown - Date.parse(opened.eventTime);
    assert(took < 1000, `${took} ms`);
    return `${took} ms after the decision`;
  });
  await test('it explains the cause', async () => {
    await picture('broken', '#/');
    await at('#/');
    await page.click('.failed-over >> text=payments', { timeout: 60_000 });
    await page.waitForSelector('td:has-text("path_prefix /payments")');
    await page.waitForSelector('.settings div:has-text("breaker.open_duration"):has-text("2m")');
    await picture('service', '#/service/payments');
    await page.click(`.card:has-text("Repair ${BACKEND}") >> text=Explain`);
    await page.waitForSelector('.why:has-text("down since"):has-text("connections fail")');
    await page.waitForSelector('.graph .mark.bad', { state: 'attached' });
    await page.waitForSelector('h2:has-text("Evidence by POP")');
    await picture('backend', `#/backend/${BACKEND}`);
  });
  await test('it lists the outage, and prints it as Markdown', async () => {
    await page.click('text=Timeline as Markdown');
    await page.waitForSelector(`.markdown:has-text("# Outage of ${BACKEND}")`);
    await picture('outages', '#/outages');
  });
  await test('a drill says so, and an operator stops it', async () => {
    const drill = { backend: 'search/us-west', fault: 'DRILL_FAULT_ERROR', duration: '120s', reason: 'game day', actor: 'ada' };
    const started = await fleet.call('OperatorService/StartDrill', drill);
    assert(started.drill, JSON.stringify(started));
    await picture('drill', '#/');
    const stop = page.locator('.card:has-text("drill by ada") button:has-text("Stop")');
    await stop.click();
    await page.fill('[name=reason]', 'seen');
    await page.fill('[name=actor]', 'ana');
    await page.click('dialog button[type=submit]');
    await stop.waitFor({ state: 'detached' });
    await at(`#/backend/${BACKEND}`);
  });
  await test('an operator forces it open, and the events say who and why', async () => {
    await page.click('text=Force open…');
    await page.fill('[name=reason]', REASON);
    await page.fill('[name=actor]', 'ana');
    await checkAccess();
    await page.screenshot({ path: join(PICTURES, 'change-1280-dark.png') });
    await page.click('dialog button[type=submit]');
    await page.waitForSelector('text=/^FORCED_OPEN$/');
    await at('#/events');
    await page.waitForSelector(`tr:has-text("OVERRIDE_SET"):has-text("${REASON}"):has-text("ana")`);
    await page.fill('.find', `override ${REASON}`);
    await page.waitForFunction(() => document.querySelectorAll('tbody tr').length === 1);
    await page.click('tbody a');
    await page.waitForSelector(`.chosen:has-text("${REASON}")`);
    await picture('events', '#/events');
    await picture('by-hand', '#/by-hand');
    await picture('agents', '#/agents');
  });
  await test('it survives a restart of the control plane, and shows how old its data is', async () => {
    await at('#/');
    await page.evaluate(() => { globalThis.isSamePage = true; });
    isRestarting = true;
    await fleet.stopControlPlane();
    await page.waitForSelector('.age:has-text("old")', { timeout: 60_000 });
    await page.waitForSelector('.notice');
    await page.screenshot({ path: join(PICTURES, 'away-1280-dark.png') });
    fleet.startControlPlane();
    await page.waitForSelector('.age:has-text("live")', { timeout: 60_000 });
    isRestarting = false;
    // Agents hand the override back to a control plane that lost everything.
    await page.waitForSelector(`.card:has-text("${REASON}")`, { timeout: 60_000 });
    assert(await page.evaluate(() => globalThis.isSamePage), 'the page was reloaded');
  });
  await test('the console has no error', async () => assert.deepEqual(errors, []));
} catch (error) {
  failed += 1;
  console.log(`FAIL  ${error.stack}`);
} finally {
  fleet.stop();
}
await test('a region outage is the headline', () => checkRegionOutages(browser));
await test('the headline and the cards follow the harm to clients', () => checkIncidents(browser));
await test('a finished rollout says what was verified', () => checkRollouts(browser));
await test('a thousand endpoints and routes stay usable', () => checkListings(browser));
if (!process.argv.includes('--pictures')) {
  await test('the page stays fast with a large fleet', async () => JSON.stringify(await measureCost(browser)));
}
await browser.close();
console.log(`pictures are in ${PICTURES}`);
console.log(`${passed} passed, ${failed} failed`);
process.exit(failed ? 1 : 0);
