import assert from 'node:assert/strict';
import test from 'node:test';

import { cardOf } from '../pages/lib/failover-card.js';
import { coverOf, verdictOf } from '../pages/lib/health.js';
import { powerVerbs, warningOf } from '../pages/lib/power.js';

test('the current replica of a stopped guest is in sync', () => {
  const cover = coverOf({ protection: { state: 'current' }, replica: null });
  assert.deepEqual([cover.text, cover.tone, cover.flows], ['in sync', 'idle', false]);
});

test('a state of a newer agent is shown as a warning', () => {
  const cover = coverOf({ protection: { state: 'newer' } });
  assert.deepEqual([cover.text, cover.tone], ['newer', 'warn']);
  assert.equal(verdictOf({ status: { health: 'newer', vms: [] } }).tone, 'warn');
});

test('the verdict names the guest that may be down', () => {
  const vms = [{ name: 'web', health: 'running' }, { name: 'print', health: 'may-be-down' }];
  assert.equal(verdictOf({ status: { health: 'guests-may-be-down', vms } }).text, 'print may be down');
});

test('the buttons follow the actions, not the state', () => {
  const verbs = guest => powerVerbs(guest).map(button => button.verb);
  assert.deepEqual(verbs({ state: 'unknown', actions: ['start', 'migrate'] }), ['start']);
  assert.deepEqual(verbs({ state: 'running' }), []);
});

test('a dialog says when it forces a guest off', () => {
  const linux = { stop_timeout_seconds: 60 };
  const windows = { stop_timeout_seconds: 600 };
  assert.match(warningOf('stop', [windows]), /stop timeout is 10 min;/);
  assert.match(warningOf('reboot', [windows, linux]), /stop timeout is 60 s to 10 min;/);
  assert.equal(warningOf('start', [linux]), '');
});

const at = second => new Date(1000 * second).toISOString();
const failover = { vm: 'web', from: 'a', to: 'b', outcome: 'resumed', last_contact: at(0), claimed: at(2), time: at(2.5), running: at(3) };

test('a failure has its phases', () => {
  const card = cardOf({ ...failover, cause: 'failure' });
  assert.equal(card.outcome, 'resumed after 3 s');
  assert.deepEqual(card.phases.map(([, time]) => time), [2, 0.5, 0.5]);
  assert.match(card.formerOwner, /unreachable/);
});

test('a rehearsal is named, and calls no host unreachable', () => {
  for (const [cause, title] of [['drill', /^Drill: web/], ['selftest', /^Self-test: web/]]) {
    const card = cardOf({ ...failover, cause });
    assert.match(card.title, title);
    assert.doesNotMatch(JSON.stringify(card), /unreachable|last contact/);
  }
});
