import assert from 'node:assert/strict';
import { registerHooks } from 'node:module';
import test from 'node:test';

// Nothing is drawn here, so the libraries are stubs, and the tests get the form in place of the dialog.
const library = `const stub = () => {};
  export { stub as default, stub as h, stub as render, stub as createContext, stub as useContext, stub as useEffect, stub as useErrorBoundary,
    stub as useId, stub as useLayoutEffect, stub as useMemo, stub as useRef, stub as useState };`;
const moduleOf = source => ({ url: `data:text/javascript,${encodeURIComponent(source)}`, shortCircuit: true });
registerHooks({
  resolve(specifier, context, next) {
    if (specifier.includes('/vendor/')) return moduleOf(library);
    if (specifier.endsWith('/dialog.js')) return moduleOf('export const Dialog = null, ask = form => { globalThis.openForm = form; return globalThis.answer; };');
    return next(specifier, context);
  },
});
Object.assign(globalThis, { location: { hash: '' }, addEventListener() {}, document: { documentElement: { style: {} } } });
Object.defineProperty(globalThis, 'localStorage', { value: { getItem() {} } });

const { jobs, run } = await import('../pages/lib/jobs.js');
const { allOthers, restore, schedule } = await import('../pages/parts/backups.js');
const { logOut } = await import('../pages/parts/frame.js');
const { editFirewall, removeDisk } = await import('../pages/parts/hardware.js');
const { discard } = await import('../pages/parts/pending.js');
const { act } = await import('../pages/parts/power.js');
const { edit } = await import('../pages/parts/settings.js');
const { removeTarget } = await import('../pages/views/backups.js');
const { actionsFor, applyTo } = await import('../pages/views/guests.js');
const { drainText, mapDevice } = await import('../pages/views/hosts.js');
const { set } = await import('../pages/views/access.js');
const { create } = await import('../pages/views/create.js');

// serve answers each GET with list, and returns the other calls.
function serve(t, list) {
  const writes = [];
  t.mock.method(globalThis, 'fetch', async (path, { method, headers, body }) => {
    if (method !== 'GET') writes.push({ path, headers, body: body && JSON.parse(body) });
    return Response.json(method === 'GET' ? list : {});
  });
  return writes;
}

// The result of a job is dismissed by a timer, for which the tests need not wait.
test.beforeEach(t => t.mock.timers.enable({ apis: ['setTimeout'] }));

test('a form tells the agent what it was filled from', async t => {
  const writes = serve(t, {});
  const sent = async values => {
    await globalThis.openForm.work(values);
    return writes.at(-1);
  };

  schedule([{ name: 'nas', plans: [{ vm: '', schedule: 'daily', keep: { last: 2 } }] }], [allOthers], false);
  assert.deepEqual((await sent({ place: 'nas', vm: '', schedule: 'weekly' })).body.if_unchanged, { schedule: 'daily', keep: { last: 2 } });

  set(true, { name: 'anna', role: 'look', revision: 'r1' });
  assert.equal((await sent({ role: 'operate' })).body.if_revision, 'r1');

  removeTarget({ name: 'nas', url: 'dir:/a' });
  assert.match((await sent({})).path, /if_url=dir%3A%2Fa$/);

  mapDevice(['a', 'b'], { name: 'printer', mappings: [{ node: 'a', location: 'usb:1:2' }] });
  assert.deepEqual((await sent({ name: 'printer', 'on-a': 'usb:1:3' })).body.if_unchanged, { a: 'usb:1:2' });
});

test('the form of a guest names the guest, its run state and the settings that it has shown', async t => {
  const writes = serve(t, {});
  const guest = { name: 'web', uuid: '1', run: true, revision: 'r2', pending: [] };
  const conditionOf = async (open, values = {}) => {
    open();
    await globalThis.openForm.work(values, Object.assign(() => {}, { allowCancel() {} })).catch(() => {}); // no progress is served
    return writes.pop().headers['Vmctl-If-Guest'];
  };

  const editMemory = () => edit(guest, { name: 'web', uuid: '1' }, '', [{ flag: 'memory', path: 'memory' }]);
  for (const open of [editMemory, () => removeDisk(guest, { name: 'disk1' }), () => editFirewall(guest, guest), () => discard(guest)]) {
    assert.equal(await conditionOf(open, { memory: '48M' }), 'name=web&run=true&revision=r2');
  }

  const backup = { uuid: '1', time: '2027-01-04T02:00:00Z' };
  for (const open of [() => act(guest, 'kill'), () => act(guest, 'stop'), () => restore('web', backup, guest)]) {
    assert.equal(await conditionOf(open), 'name=web&run=true');
  }
  assert.equal(await conditionOf(() => restore('web', backup)), 'exists=false');
});

test('a bulk action continues after the agent has refused a guest that has changed', async t => {
  const guests = ['renamed', 'same'].map(name => ({ name, uuid: name, run: true }));
  const fetch = t.mock.method(globalThis, 'fetch', async (_, { headers }) =>
    headers['Vmctl-If-Guest'] === 'name=same&run=true' ? Response.json({}) : Response.json({ error: { message: 'changed' } }, { status: 409 }));
  globalThis.answer = {};
  t.after(() => delete globalThis.answer);

  await applyTo(guests, actionsFor([]).find(action => action.command === 'vm kill'));
  assert.equal(fetch.mock.callCount(), 2);
  assert.match(jobs.get().at(-1).error.message, /1 of 2/);
});

test('a bulk migration has a line for each guest', async t => {
  const guests = [{ name: 'web', uuid: '1', owner: 'a' }, { name: 'db', uuid: '2', owner: 'b' }];
  t.mock.method(globalThis, 'fetch', async () => new Response('{"phase": "done", "to": "b"}\n'));
  globalThis.answer = { to: 'b' };
  t.after(() => delete globalThis.answer);

  await applyTo(guests, actionsFor([]).find(action => action.command === 'migrate'));
  assert.match(jobs.get().at(-1).lines.join(), /^web: Migrated to b.*,db: It is on b already/);
});

test('a double click starts a guest once', async t => {
  const writes = serve(t, {}), guest = { name: 'web', uuid: '1' };
  await Promise.all([act(guest, 'start'), act(guest, 'start')]);
  assert.equal(writes.length, 1);
});

test('dialogs have the cautions and refusals of the agent', () => {
  act({ name: 'web', uuid: '1', cautions: { start: 'detach that first' } }, 'start');
  assert.equal(globalThis.openForm.text, 'detach that first.');
  assert.match(drainText([{ name: 'web', run: true, refusals: { migrate: 'no other host accepts guests' } }]), /web cannot migrate: no other host/);
});

test('dialogs say what a choice deletes, and what cannot be restored', () => {
  edit({}, { protection: { level: 'resume' } }, '', []);
  assert.match(globalThis.openForm.text({ protection: 'none' }), /replica is deleted/);
  assert.ok(!globalThis.openForm.text({ protection: 'restart' }));

  restore('web', { time: '2027-01-04T02:00:00Z' }, { name: 'web', run: true, refusals: { restore: 'its host does not answer' } });
  assert.match(globalThis.openForm.text({}), /A new guest/);
});

test('a logout asks before it ends an upload', async t => {
  const upload = Promise.withResolvers(), leave = t.mock.fn(async () => {});
  const job = run({ title: 'Upload to a' }, () => upload.promise);
  await logOut(leave);
  assert.match(globalThis.openForm.text, /Upload to a/);
  assert.equal(leave.mock.callCount(), 0);

  upload.resolve();
  await job;
  await logOut(leave);
  assert.equal(leave.mock.callCount(), 1);
});

test('the job shows a failed creation if the form is gone', async t => {
  t.mock.method(globalThis, 'fetch', async () => Response.json({ error: { message: 'no room' } }, { status: 409 }));
  const form = { name: 'web', os: 'linux', host: 'a', network: 'none' };

  assert.equal((await create(form, () => true)).message, 'no room');
  assert.ok(jobs.get().at(-1).hidden);

  await create(form, () => false);
  assert.ok(!jobs.get().at(-1).hidden);
  assert.equal(jobs.get().at(-1).error.message, 'no room');
});

test('the words of a restore follow its fields', () => {
  const said = (run, memory, values) => {
    restore('web', { time: '2027-01-04T02:00:00Z', memory }, { name: 'web', run });
    const { text } = globalThis.openForm;
    return typeof text === 'function' ? text(values) : text;
  };
  assert.match(said(false, false, {}), /stays stopped/);
  assert.match(said(false, false, { start: true }), /It boots/);
  assert.match(said(true, true, {}), /resumes/);
  assert.match(said(true, true, { boot: true }), /powered off/);
  assert.doesNotMatch(said(true, false, { as: 'copy' }), /powered off|reverted/);
});
