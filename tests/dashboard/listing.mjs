// Checks the tables of endpoints and routes with a thousand rows, using the mock control plane.

import assert from 'node:assert/strict';

import { serve } from './large.mjs';

export async function checkListings(browser) {
  const server = await serve({ agents: 8, services: 1 });
  const page = await browser.newPage({ viewport: { width: 400, height: 860 } });
  const asked = [];
  page.on('request', (request) => request.url().includes('TrafficService') && asked.push(request.postDataJSON()));
  const rows = (count) => page.waitForFunction((n) => document.querySelectorAll('.listing tbody tr').length === n, count);
  try {
    await page.goto(server.url);
    await page.waitForSelector('.cell.bad');
    assert.deepEqual(asked, [], 'the first page asks for no rows');

    for (const [hash, last] of [['backend/payments/us-east', '10.0.3.231:8080'], ['service/payments', '/v1/items/999']]) {
      await page.goto(`${server.url}#/${hash}`);
      await rows(10);
      assert.equal(asked.at(-1).pageSize, 10);
      assert.match(await page.textContent('.listing footer'), /Showing 10 of 1000/);
      await page.fill('.listing .find', last);
      await rows(1);
      // This row has no statistics, which is different from having no failures.
      assert.equal(await page.textContent('.listing td[data-label=Failed]'), '–');
      await page.fill('.listing .find', '');
      for (const count of [100, 1000]) {
        await page.click('text=Show more');
        await rows(count);
      }
      assert.equal(await page.evaluate(() => document.documentElement.scrollWidth - innerWidth), 0, `${hash} is too wide`);
    }

    await page.route('**/ListRoutes', (route) => route.fulfill({ status: 503, json: { message: 'it is busy' } }));
    await page.waitForSelector('.listing .error:has-text("it is busy")');
    await rows(1000);
  } finally {
    await page.close();
    server.close();
  }
}
