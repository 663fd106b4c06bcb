import assert from 'node:assert/strict';
import test from 'node:test';

import { lastDrillOf } from '../pages/lib/failover-card.js';

test('the last drill is that of the guest, not of a namesake, and no failure', () => {
  const guest = { name: 'web', uuid: '1' };
  const failover = (vm, uuid, cause) => ({ vm, cause, time: '2027-01-04T02:00:00Z', steps: [{}, { detail: { uuid } }] });
  const failovers = [failover('web', '1', 'failure'), failover('web', '2', 'drill'), failover('former-name', '1', 'drill'), failover('web', '1', 'drill')];

  assert.equal(lastDrillOf(guest, failovers), failovers[2]);
  assert.equal(lastDrillOf(guest, failovers.slice(0, 2)), undefined);
});
