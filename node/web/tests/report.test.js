import assert from 'node:assert/strict';
import test from 'node:test';

import { availabilityText, pathsOf, queryOf, spanText } from '../pages/lib/report.js';

const nothing = { up_seconds: 0, unprotected_seconds: 0, planned_seconds: 0, unplanned_seconds: 0, unknown_seconds: 0 };

test('availability is never rounded up', () => {
  assert.equal(availabilityText({ availability: 0.9999999, unknown_seconds: 0 }), '99.999 %');
  assert.equal(availabilityText({ availability: 1, unknown_seconds: 0 }), '100.000 %');
  assert.equal(availabilityText({ availability: 0.5, unknown_seconds: 9 }), '≥ 50.000 %');
  assert.equal(availabilityText({ availability: null, unknown_seconds: 9 }), '–');
});

test('a span has its two largest units', () => {
  assert.deepEqual([0, 59, 61, 3600, 90061].map(spanText), ['–', '59 s', '1 min 1 s', '1 h', '1 d 1 h']);
});

test('last month is the one of the calendar', () => {
  const { since, until } = queryOf('lastMonth', new Date(2027, 0, 6));
  assert.deepEqual([new Date(since), new Date(until)], [new Date(2026, 11, 1), new Date(2027, 0, 1)]);
});

test('a bar shows a second of downtime, and nothing before the guest existed', () => {
  const paths = pathsOf([nothing, { ...nothing, up_seconds: 86399, unplanned_seconds: 1 }, { ...nothing, unknown_seconds: 86400 }]);
  assert.deepEqual(paths, {
    protected: 'M1 0.33h1v0.67h-1z', unplanned: 'M1 0.00h1v0.33h-1z', unknown: 'M2 0.00h1v1.00h-1z', unprotected: '', planned: '',
  });
});
