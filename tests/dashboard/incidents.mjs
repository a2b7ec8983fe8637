// Checks how the dashboard's first page shows incidents, using the mock control plane.

import assert from 'node:assert/strict';

import { serve } from './large.mjs';

export async function checkIncidents(browser) {
  const incident = (service, harm, severity) => [service, { service, harm: `HARM_${harm}`, severity, summary: harm, advice: `Fix ${service}.` }];
  // Only `payments` has an open breaker.
  const incidents = Object.fromEntries([incident('payments', 'MOVED', 100), incident('catalog', 'SLOW', 500), incident('search', 'UNSERVED', 603)]);
  const server = await serve({ agents: 8, services: 4, incidents });
  const page = await browser.newPage();
  try {
    await page.goto(server.url);
    await page.waitForSelector('.cell.bad:has-text("down OPEN")');
    assert.equal(await page.textContent('.headline.bad h1'), 'Clients of 2 services are affected, search the most');
    assert.deepEqual(await page.locator('.card .advice').allTextContents(), ['Fix search.', 'Fix catalog.']);
    assert.deepEqual(await page.locator('.failed-over a').allTextContents(), ['payments']);
  } finally {
    await page.close();
    server.close();
  }
}
