// What the page costs with 1,000 agents and 200 backends that all have new figures every second.

import { serve } from './large.mjs';

/** Most milliseconds until something is painted, and of the main thread in each second. */
const LIMITS = { paint: 1000, thread: 200 };

/** For how long it is measured, in seconds. */
const SECONDS = 10;

export async function measureCost(browser) {
  const server = await serve();
  const found = {};
  try {
    for (const hash of ['', 'agents', 'backend/payments/us-east', 'service/payments']) {
      const page = await browser.newPage({ viewport: { width: 1920, height: 1080 } });
      await page.goto(`${server.url}#/${hash}`);
      await page.waitForSelector('.age.good');
      const paint = await page.evaluate(() => performance.getEntriesByName('first-contentful-paint')[0].startTime);
      for (const count of hash.includes('/') ? [100, 1000] : []) {
        await page.click('text=Show more');
        await page.waitForSelector(`.listing tr:nth-child(${count})`);
      }
      const session = await page.context().newCDPSession(page);
      await session.send('Performance.enable', { timeDomain: 'threadTicks' });
      const busy = async () => {
        const { metrics } = await session.send('Performance.getMetrics');
        return metrics.find(({ name }) => name === 'TaskDuration').value * 1000;
      };
      const before = await busy();
      await page.waitForTimeout(SECONDS * 1000);
      const thread = (await busy()) - before;
      found[hash || 'fleet'] = { paint: Math.round(paint), thread: Math.round(thread / SECONDS) };
      await page.close();
    }
  } finally {
    server.close();
  }
  for (const [page, cost] of Object.entries(found)) {
    for (const what in LIMITS) {
      if (cost[what] > LIMITS[what]) throw new Error(`${page}: ${what} took ${cost[what]} ms, but the limit is ${LIMITS[what]} ms`);
    }
  }
  return found;
}
