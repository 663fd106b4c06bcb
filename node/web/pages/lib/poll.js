// Polling, which slows down while the tab is hidden.
import { useEffect, useState } from './ui.js';

export const pause = ms => new Promise(done => setTimeout(done, ms));

// The request timeout, in ms. A host without power does not refuse connections; requests just hang.
const patience = 8000;
const hiddenEvery = 20000;

function rest(ms, signal) {
  return new Promise(done => {
    const over = new AbortController();
    const wake = () => { over.abort(); clearTimeout(timer); done(); };
    const timer = setTimeout(wake, document.hidden ? Math.max(ms, hiddenEvery) : ms);
    document.addEventListener('visibilitychange', wake, { signal: over.signal });
    signal.addEventListener('abort', wake, { signal: over.signal });
  });
}

// usePoll calls ask periodically and returns { value, error, at }; value keeps the last good result.
// A change of keys triggers a call at once. Without every, usePoll repeats only a failed call. Without
// ask, it does nothing.
export function usePoll(ask, every, keys, timeout = patience) {
  const [state, setState] = useState({});
  useEffect(() => {
    if (!ask) return undefined;
    const end = new AbortController();
    (async () => {
      while (!end.signal.aborted) {
        try {
          const value = await ask(AbortSignal.any([end.signal, AbortSignal.timeout(timeout)]));
          if (!end.signal.aborted) setState({ value, at: Date.now() });
          if (!every) return;
        } catch (error) {
          if (!end.signal.aborted) setState(was => ({ ...was, error }));
        }
        await rest(every || patience, end.signal);
      }
    })();
    return () => end.abort();
  }, [!ask, ...keys]);
  return state;
}
