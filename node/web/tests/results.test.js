import assert from 'node:assert/strict';
import test from 'node:test';

import {
  checkOutcome, maintenanceOutcome, planOutcome, protectionOfTarget, removalOutcome, restoreEffect, restoreOutcome, verification, warningsOf,
} from '../pages/lib/results.js';

const said = ({ text, warnings = [], failure }) => [text, ...warnings, failure].filter(Boolean).join('\n');
const [monday, tuesday] = ['2027-01-04T02:00:00Z', '2027-01-05T02:00:00Z'];

test('every field of a result changes what is said', () => {
  for (const [describe, plain, fields] of [
    [checkOutcome, { backups: 1, damaged: 1, healed: 0 },
      { read_bytes: 5, damaged: 2, healed: 1, broken: ['x'], read_only: true, incomplete: true, accepted: ['x'], warnings: ['x'] }],
    [planOutcome, {}, { next_runs: [monday], was_off: true, warning: 'x' }],
    [removalOutcome, {}, { left: [{ node: 'a', what: 'x' }], warnings: ['x'] }],
    [report => maintenanceOutcome(report, true), { node: 'a', on: true }, {
      on: false, moved: ['x'], stay: [{ vm: 'x' }], stopped: [{ vm: 'x' }], moved_states: { x: 'starting' }, rebooted: ['x'], away: ['x'], warnings: ['x'],
    }],
    [last => restoreOutcome(last, { name: 'web', run: true }), {}, { resumed: true, kept: 'x' }],
    [last => ({ warnings: warningsOf(last) }), {}, { warnings: ['x'], warning: 'x', lost: [{ part: 'disk0', offset: 0, length: 512 }] }],
    [target => ({ warnings: protectionOfTarget(target) }), { sealed: true, lock_seconds: 86400 },
      { lock_seconds: 172800, locked_until: monday, limit_bytes: 1, sealed: false, earlier_key: true }],
  ]) {
    for (const [field, value] of Object.entries(fields)) {
      assert.notEqual(said(describe({ ...plain, [field]: value })), said(describe(plain)), field);
    }
  }
});

test('a check that has repaired blocks warns, and one that could not fails', () => {
  const repaired = checkOutcome({ backups: 1, damaged: 847, healed: 847, broken: [] });
  assert.match(repaired.warnings[0], /847 blocks damaged, 847 repaired/);
  assert.equal(repaired.failure, undefined);
  assert.ok(checkOutcome({ backups: 1, damaged: 1, healed: 0, broken: ['backup 1'] }).failure);
});

test('a restore says what becomes of the guest, before and after', () => {
  assert.match(restoreEffect({ run: true }, false), /powered off/);
  assert.match(restoreEffect({ run: false }, true), /resumes/);
  assert.match(restoreEffect({ run: false, template: true }, true), /stays stopped/);
  assert.match(restoreOutcome({}, { name: 'web', run: false }).text, /is stopped/);
});

test('only a test of the newest backup counts as verified', () => {
  assert.equal(verification({ time: tuesday, tried: { made: tuesday, time: tuesday } }).tone, 'good');
  assert.equal(verification({ time: tuesday, tried: { made: monday, time: tuesday } }).tone, 'idle');
});
