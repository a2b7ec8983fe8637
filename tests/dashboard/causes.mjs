// Checks what the dashboard says about faults that open no breaker, in a real fleet.

import assert from 'node:assert/strict';

/** Long enough for statistics that agents report only once a minute. */
const SOON = { timeout: 120_000 };

async function submit(page, reason) {
  await page.fill('[name=reason]', reason);
  await page.fill('[name=actor]', 'ana');
  await page.click('dialog button[type=submit]');
}

export async function checkBadEndpoint({ page, fleet, picture, at }) {
  const address = fleet.address('catalog/us-east#2');
  await at('#/');
  await fleet.script('catalog/us-east#2', '500');
  const card = page.locator('.card', { has: page.locator('.causes', { hasText: address }) });
  await card.locator('.mitigation', { hasText: /eject/ }).waitFor(SOON);
  assert.doesNotMatch(await card.locator('.advice').textContent(), /No action/);
  await picture('bad-endpoint', '#/');

  await card.getByText('Show endpoints').click();
  const first = page.locator('.listing tbody tr').first();
  await first.filter({ hasText: address }).filter({ hasText: 'ejected' }).waitFor(SOON);
  assert.equal(await page.locator('.listing tbody tr').count(), 3);
  await picture('endpoints', '#/backend/catalog/us-east');

  await first.getByText('Drain endpoint…').click();
  await submit(page, 'its disk is full');
  await fleet.script('catalog/us-east#2', 'ok');
  await page.locator('.listing tr', { hasText: 'its disk is full' }).filter({ hasText: address }).getByText('End the drain…').click();
  await submit(page, 'repaired');
  await page.locator('.listing .badge', { hasText: 'drained' }).waitFor({ state: 'detached' });
}

export async function checkStatusCodes({ page, fleet, picture, at }) {
  const script = (how) => Promise.all(['us-east', 'us-west', 'eu-central'].map((region) => fleet.script(`login/${region}`, how)));
  await at('#/');
  await script('404');
  const card = page.locator('.card.bad', { hasText: 'login' }).filter({ hasText: '404' });
  await card.waitFor(SOON);
  await picture('only-404', '#/');
  await card.getByText('Show routes').click();
  await page.locator('.listing tr', { hasText: 'path_prefix /login' }).locator('.code', { hasText: '404' }).waitFor(SOON);
  await picture('routes', '#/service/login');
  await script('ok');
}

export async function checkStandby({ page, fleet, picture, at }) {
  await at('#/');
  await fleet.script('search/standby', 'refuse');
  await page.locator('.cell.warn[href="#/backend/search/standby"]', { hasText: 'unreachable' }).waitFor(SOON);
  await page.locator('.card', { hasText: 'no served request on record' }).waitFor();
  await picture('standby', '#/');
  await picture('standby-backend', '#/backend/search/standby');
  assert.match(await page.textContent('.headline .lead'), /No endpoint accepts connections/);
  await fleet.restart('search/standby');
  await at('#/');
  await page.locator('.cell.good[href="#/backend/search/standby"]', { hasText: 'idle' }).waitFor(SOON);
}
