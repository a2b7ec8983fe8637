// Checks that the card of a finished rollout says what was verified, using the mock control plane.

import assert from 'node:assert/strict';

import { serve } from './large.mjs';

export async function checkRollouts(browser) {
  const done = (id, fields) => [id, { id, state: 'ROLLOUT_STATE_DONE', headline: `rollout ${id} is active`, ...fields }];
  const rollouts = Object.fromEntries([
    done('all', { verified: ['payments'] }),
    done('part', { verified: ['payments'], notVerified: ['too little traffic: mail'] }),
    done('promoted', {}),
  ]);
  const server = await serve({ agents: 8, services: 1, rollouts });
  const page = await browser.newPage();
  try {
    await page.goto(server.url);
    const cards = page.locator('[aria-label="Rollouts and splits"] .card');
    await cards.first().waitFor();
    assert.deepEqual(await cards.locator('.badge').allTextContents(), ['verified', 'partly verified', 'not verified']);
    assert.deepEqual(await cards.evaluateAll((all) => all.map((card) => card.classList[1])), ['good', 'warn', 'warn']);
    assert.deepEqual(await cards.nth(1).locator('dt, dd').allTextContents(),
      ['Stage', 'The rollout is active', 'Verified', 'payments', 'Not verified', 'too little traffic: mail']);
  } finally {
    await page.close();
    server.close();
  }
}
