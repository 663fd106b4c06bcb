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
    if (specifier.endsWith('/dialog.js')) return moduleOf('export const ask = form => { globalThis.openForm = form; };');
    return next(specifier, context);
  },
});
Object.assign(globalThis, { location: { hash: '' }, addEventListener() {} });

const { jobs } = await import('../pages/lib/jobs.js');
const { allOthers, restore, schedule } = await import('../pages/parts/backups.js');
const { set } = await import('../pages/views/access.js');
const { create } = await import('../pages/views/create.js');

// serve answers each GET with list, and returns the paths of the other calls.
function serve(t, list) {
  const writes = [];
  t.mock.method(globalThis, 'fetch', async (path, { method }) => {
    if (method !== 'GET') writes.push(path);
    return Response.json(method === 'GET' ? list : {});
  });
  return writes;
}

test('a schedule is not saved over a newer one', async t => {
  const plan = { vm: '', schedule: 'daily', keep: { last: 2 } };
  const save = () => globalThis.openForm.work({ place: 'nas', vm: '', schedule: 'weekly', last: '2' });
  schedule([{ name: 'nas', plans: [plan] }], [allOthers], false);

  for (const plans of [[{ ...plan, keep: { last: 30 } }], [{ ...plan, no_memory: true }], []]) {
    const writes = serve(t, [{ name: 'nas', plans }]);
    await assert.rejects(save, /has changed/);
    assert.deepEqual(writes, []);
  }

  const writes = serve(t, [{ name: 'nas', plans: [plan], next_runs: { daily: ['2027-01-05T02:00:00Z'] } }]);
  await save();
  assert.equal(writes.length, 1);
});

test('a user who was removed or got another role meanwhile is not changed', async t => {
  const anna = { name: 'anna', user: true, role: 'look' };
  const save = () => globalThis.openForm.work({ secret: 'twelve letters', role: 'look' });
  set(true, anna);

  for (const accounts of [[], [{ ...anna, role: 'administer' }]]) {
    const writes = serve(t, accounts);
    await assert.rejects(save, /has changed/);
    assert.deepEqual(writes, []);
  }

  const writes = serve(t, [anna]);
  await save();
  assert.equal(writes.length, 1);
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
