// What the user has asked for and is not over, or was not read yet. It outlives a change of page.
import { stream } from './api.js';
import { shared } from './ui.js';
import { t } from '../words.js';

export const jobs = shared([]);

// changes counts the jobs that have ended: what shows the pair asks again.
export const changes = shared(0);

const shownFor = 6000;

// The agent gives up what nobody waits for.
addEventListener('beforeunload', event => jobs.get().some(job => !job.over) && event.preventDefault());

export const dismiss = id => jobs.set(jobs.get().filter(job => job.id !== id));

// run does work(tell, signal), which may return { text, warnings }. It says whether that went well.
export async function run(about, work) {
  const id = crypto.randomUUID(), end = new AbortController();
  const tell = news => jobs.set(jobs.get().map(job => job.id === id ? { ...job, ...news } : job));
  jobs.set([...jobs.get(), { ...about, id, cancel: about.cancellable && (() => end.abort()) }]);
  try {
    const { text = t.done, warnings = [] } = await work(tell, end.signal) ?? {};
    tell({ over: true, text, warnings });
    if (!warnings.length) setTimeout(() => dismiss(id), shownFor);
    return true;
  } catch (error) {
    tell({ over: true, error: end.signal.aborted ? new Error(t.cancelled) : error });
    return false;
  } finally {
    changes.set(changes.get() + 1);
  }
}

// carryOut follows a call that tells its phases, to the last one.
export async function carryOut(path, options, signal, each) {
  const last = await stream('POST', path, options, signal, each);
  if (last?.phase !== 'done') throw new Error(t.brokenOff);
  return last;
}
