// Operations that the user has started and that are running or not yet dismissed. Jobs survive navigation.
import { request, stream } from './api.js';
import { warningsOf } from './results.js';
import { askBeforeLeaving } from './session.js';
import { shared } from './ui.js';
import { t } from '../words.js';

export const jobs = shared([]);

// changes counts finished jobs. Views use it as a poll key, so that they refresh after each job.
export const changes = shared(0);

const shownFor = 6000;

// The agent cancels an operation when its client disconnects, unless it is detached, so warn before the page closes.
export const endingWithPage = () => jobs.get().filter(job => !job.over && !job.detached);
askBeforeLeaving(() => endingWithPage().length > 0);

export const dismiss = id => jobs.set(jobs.get().filter(job => job.id !== id));

// run executes work(tell, signal) as a job, and reports whether it succeeded. work reports progress through tell, and
// calls tell.allowCancel to get the signal if the job is not cancellable from the start. It returns a response of the agent,
// or { text, warnings, failure, stays }. A result that stays is shown until the user dismisses it. Warnings add up.
export async function run(about, work) {
  const id = crypto.randomUUID(), end = new AbortController(), cancel = () => end.abort(), warnings = new Set();
  const update = news => {
    news.warnings?.forEach(text => warnings.add(text));
    jobs.set(jobs.get().map(job => job.id === id ? { ...job, ...news, warnings: [...warnings] } : job));
  };
  const allowCancel = () => {
    update({ cancel });
    return end.signal;
  };
  jobs.set([...jobs.get(), { ...about, id, cancel: about.cancellable && cancel }]);
  try {
    const result = await work(Object.assign(update, { allowCancel }), end.signal) ?? {};
    const error = result.failure && new Error(result.failure);
    update({ over: true, text: result.text || t.done, warnings: warningsOf(result), error });
    if (!warnings.size && !result.stays && !error) setTimeout(() => dismiss(id), shownFor);
    return !error;
  } catch (error) {
    update({ over: true, error: end.signal.aborted ? { message: t.cancelled, hint: about.ifCancelled } : error });
    return false;
  } finally {
    changes.set(changes.get() + 1);
  }
}

// namedCall runs send(routing) as a call that only signal cancels: it continues if the page is closed.
export async function namedCall(signal, node, send) {
  const name = crypto.randomUUID();
  const cancel = () => request('DELETE', `/calls/${name}`).catch(() => {}); // the call tells how it has ended
  signal?.throwIfAborted();
  signal?.addEventListener('abort', cancel);
  try {
    return await send({ name, node });
  } finally {
    signal?.removeEventListener('abort', cancel);
  }
}

// A disk move calls its phase "state".
export const phaseOf = message => message?.phase ?? message?.state;

// carryOut calls an endpoint that streams its phases, and returns the final message. It throws if the
// stream ends before the phase "done".
export async function carryOut(path, options, signal, each, routing = {}) {
  const last = await namedCall(signal, routing.node, named => stream('POST', path, options, undefined, each, { ...routing, ...named }));
  if (phaseOf(last) !== 'done') throw new Error(t.brokenOff);
  return last;
}
