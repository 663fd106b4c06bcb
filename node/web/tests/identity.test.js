import assert from 'node:assert/strict';
import test from 'node:test';

import { isFailure, rehearsalOf } from '../pages/lib/failover-card.js';
import { isEventOf, loadOf, snapshotTrees } from '../pages/lib/identity.js';

const at = seconds => new Date(seconds * 1000).toISOString();

test('events follow a guest, and not its name', () => {
  const guest = { uuid: 'new', name: 'shop', created: at(100) };
  assert.ok(isEventOf(guest, { vm: 'web', at: 200e3, detail: { uuid: 'new' } }));
  assert.ok(!isEventOf(guest, { vm: 'shop', at: 200e3, detail: { uuid: 'old' } }));
  assert.ok(isEventOf(guest, { vm: 'shop', at: 200e3 }));
  assert.ok(!isEventOf(guest, { vm: 'shop', at: 50e3 }));
});

test('load follows a guest, and not its name', () => {
  const guest = { uuid: 'new', name: 'shop', created: at(100) };
  assert.equal(loadOf(guest, { time: at(200), guests: [{ vm: 'shop', uuid: 'old', cpu: 1 }, { vm: 'web', uuid: 'new', cpu: 2 }] }).cpu, 2);
  assert.equal(loadOf(guest, { time: at(200), guests: [{ vm: 'shop', cpu: 3 }] }).cpu, 3);
  assert.equal(loadOf(guest, { time: at(50), guests: [{ vm: 'shop', cpu: 3 }] }), undefined);
});

test('snapshots of one name form a tree', () => {
  const shape = chain => chain.map(({ snapshot, forks }) => snapshot.id + forks.map(fork => `(${shape(fork)})`).join('')).join(' ');
  const snapshots = [['a'], ['b', 'a'], ['c', 'a'], ['d', 'c'], ['e', 'gone']]
    .map(([id, parent], i) => ({ id, name: 'daily', parent: parent && 'daily', parent_id: parent, time: at(i), current: id === 'c' }));
  assert.deepEqual(snapshotTrees(snapshots).map(shape), ['a(b) c(d)', 'e']);
});

test('neither a drill nor a start by hand is a failure', () => {
  const drill = { vm: 'web', cause: 'drill', outcome: 'resumed', last_contact: at(10), claimed: at(14), time: at(14), running: at(15) };
  assert.ok(!isFailure(drill));
  assert.ok(!isFailure({ cause: 'failure', outcome: 'stopped' }));
  assert.ok(isFailure({ cause: 'failure', outcome: 'booted' }));

  assert.equal(rehearsalOf({ vm: 'web', at: 13e3 }, [drill]), 'Drill');
  assert.equal(rehearsalOf({ vm: 'db', at: 13e3 }, [drill]), undefined);
  assert.equal(rehearsalOf({ vm: 'web', at: 60e3 }, [drill]), undefined);
  assert.equal(rehearsalOf({ vm: 'web', at: 13e3 }, [{ ...drill, cause: 'failure' }]), undefined);
});
