import assert from 'node:assert/strict';
import test from 'node:test';

import { pendingRows } from '../pages/lib/pending.js';

test('a pending NIC is one row', () => {
  const differences = [['memory', '1GiB', '2GiB'], ['nics.0.vlan', '7', '8'], ['nics.1.host_access', '', 'false'], ['nics.1.mac', '', '52:54'], ['nics.1.type', '', 'user']];
  assert.deepEqual(pendingRows(differences.map(([field, from, to]) => ({ field, from, to }))),
    [['memory', '1GiB → 2GiB'], ['NIC 0', 'vlan 7 → 8'], ['NIC 1', 'mac 52:54 · type user']]);
});
