// Checks that the dashboard shows a service's write region and moves it, in a real fleet.

import assert from 'node:assert/strict';

const SOON = { timeout: 60_000 };

/**
 * `login` has the write region us-west, which most POPs do not prefer.
 * @param {{page: any, fleet: any, picture: (name: string, hash: string) => Promise<void>, at: (hash: string) => Promise<void>}} session
 */
export async function checkWrites({ page, fleet, picture, at }) {
  await at('#/service/login');
  await page.waitForSelector('.writes:has(b:text-is("us-west")):has-text("serving")', SOON);
  await fleet.script('login/us-west', '500');
  const card = page.locator('.card', { hasText: 'writes are waiting' });
  await card.locator('code', { hasText: 'rampctl primary login' }).waitFor(SOON);
  await picture('writes-wait', '#/service/login');

  await card.getByText('Move the writes…').click();
  await page.selectOption('[name=region]', 'eu-central');
  await page.fill('[name=reason]', 'promoted');
  await page.fill('[name=actor]', 'ana');
  await page.click('dialog button[type=submit]');
  await page.waitForSelector('.writes:has(b:text-is("eu-central")):has-text("serving")', SOON);
  assert.match(await page.textContent('.writes'), /ago by ana.*: promoted/);
  await fleet.script('login/us-west', 'ok');

  await at('#/');
  await page.waitForSelector('h1:has-text("backends healthy")', { timeout: 120_000 });
  await page.waitForSelector('text=All traffic goes to its preferred region.', SOON);
  await picture('writes-moved', '#/service/login');
}
