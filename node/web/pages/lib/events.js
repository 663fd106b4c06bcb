// The events of both nodes, as they happen.
import { stream } from './api.js';
import { pause } from './poll.js';
import { useEffect, useState } from './ui.js';

const mostKept = 20000;

// useSource follows one node, and goes on where it was after a break.
function useSource(query, hours, wanted) {
  const [events, setEvents] = useState([]);
  useEffect(() => {
    if (!wanted) return undefined;
    const end = new AbortController(), all = [];
    let drawing;
    const add = event => {
      if (event.sequence <= all.at(-1)?.sequence) return;
      if (all.push({ ...event, at: Date.parse(event.time) }) > mostKept) all.shift();
      drawing ??= setTimeout(() => { drawing = null; setEvents([...all]); }, 100);
    };
    (async () => {
      while (!end.signal.aborted) {
        const since = all.at(-1)?.time ?? new Date(Date.now() - hours * 3600e3).toISOString();
        // The frame of the page tells of a node that is silent.
        await stream('GET', `/v1/events?follow=true&since=${since}${query}`, undefined, end.signal, add).catch(() => {});
        await pause(3000);
      }
    })();
    return () => { end.abort(); clearTimeout(drawing); };
  }, [query, hours, wanted]);
  return events;
}

// useEvents gives those of the last hours, oldest first.
export function useEvents(pair, hours) {
  const own = useSource('', hours, !pair.error);
  const theirs = useSource('&peer=true', hours, !pair.error && Boolean(pair.peer?.reachable));
  const since = Date.now() - hours * 3600e3;
  return [...own, ...theirs].filter(event => event.at >= since).sort((a, b) => a.at - b.at);
}
