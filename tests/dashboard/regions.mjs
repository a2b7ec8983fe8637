// Checks how the dashboard's first page shows region outages, using the mock control plane.

import assert from 'node:assert/strict';

import { serve } from './large.mjs';

function outage(region, state) {
  const [headline, details] = [`${region} is ${state} since 14:00 UTC`, '2 services moved'];
  return { region, headline, details, summary: `${headline}: ${details}` };
}

/** Returns the headline's colour, its text, the lines below it, and the list of problems. */
async function shownFor(browser, regionOutages) {
  const server = await serve({ agents: 8, services: 1, regionOutages });
  const page = await browser.newPage();
  try {
    await page.goto(server.url);
    await page.waitForSelector('.card');
    return {
      tone: (await page.getAttribute('.headline', 'class')).split(' ')[1],
      headline: await page.textContent('.headline h1'),
      lines: await page.locator('.headline .lead').allTextContents(),
      problems: await page.locator('.problems li').allTextContents(),
    };
  } finally {
    await page.close();
    server.close();
  }
}

export async function checkRegionOutages(browser) {
  const [east, west] = [outage('us-east', 'down'), outage('us-west', 'down')];
  assert.deepEqual(await shownFor(browser, [east, west]), {
    tone: 'bad', headline: east.headline, lines: [`${east.details}: details`, `${west.summary}: details`], problems: [],
  });

  const drill = await shownFor(browser, [{ ...outage('us-east', 'in a drill'), drill: true }]);
  assert.equal(drill.tone, 'hand');
}
