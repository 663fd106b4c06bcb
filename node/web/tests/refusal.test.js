import assert from 'node:assert/strict';
import test from 'node:test';

import { fitRefusal } from '../pages/lib/refusal.js';
import { wishOf } from '../pages/lib/spec.js';

const fields = [
  { name: 'as', flag: 'as', label: 'New name', isChanged: true },
  { name: 'boot', flag: 'no-memory', label: 'Only the disks', isCheck: true },
  { name: 'size', flag: 'size', label: 'Size' },
];

test('advice names the fields of the form, and commands stay as they are', () => {
  const { hint } = fitRefusal({ message: '', hint: 'Use --as NAME, --no-memory or --other. Or run `vmctl x --as y`.' }, fields);
  assert.equal(hint, 'Use “New name”, “Only the disks” or --other. Or run `vmctl x --as y`.');
});

test('a form shows the reason of a bad spec, and any other message as it is', () => {
  assert.equal(fitRefusal({ message: 'bad spec of "web": line 1: io_read: no unit', reason: 'no unit' }, fields).message, 'no unit');
  assert.equal(fitRefusal({ message: 'label "line 1: x"' }, fields).message, 'label "line 1: x"');
});

test('a key of the spec finds its field', () => {
  const fieldOf = field => fitRefusal({ message: '', field }, [...fields, { name: 'io-read', key: 'limits.io_read' }]).field;
  assert.equal(fieldOf('limits.io_read'), 'io-read');
  assert.equal(fieldOf('disks.size'), 'size');
});

test('advice names the page of the console that does the job', () => {
  assert.match(fitRefusal({ message: '', cause: 'no-image', hint: '`vmctl image upload FILE`' }, fields).hint, /^[^`]*Hosts[^`]*$/);
});

test('a refusal stands at the field that the agent names, or else at the only changed one', () => {
  const fieldOf = refusal => fitRefusal({ message: '', ...refusal }, fields).field;
  assert.equal(fieldOf({ code: 'usage', field: 'size' }), 'size');
  assert.equal(fieldOf({ code: 'usage' }), 'as');
  assert.equal(fieldOf({ code: 'unreachable' }), undefined);
  assert.equal(fieldOf({ code: 'conflict', field: 'absent' }), undefined);
});

test('a new guest leaves to the agent what the user has not chosen', () => {
  const { spec, command } = wishOf({ name: 'web', os: 'linux', network: 'none', image: 'cloud.qcow2' });
  assert.deepEqual(spec, { name: 'web', disks: [{ image: 'cloud.qcow2' }] });
  assert.equal(command.replaceAll(/\\\n +/g, ''), 'vmctl vm create web --disk image=cloud.qcow2');
});
