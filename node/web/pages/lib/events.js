// Live event streams of all nodes.
import { stream } from './api.js';
import { rehearsalOf } from './failover-card.js';
import { useFailovers } from './failovers.js';
import { pause, usePoll } from './poll.js';
import { useEffect, useState } from './ui.js';

const mostKept = 20000;

// useSource follows the events of this node or of all others, and resumes after the last event when it reconnects.
function useSource(query, hours, wanted) {
  const [events, setEvents] = useState([]);
  useEffect(() => {
    if (!wanted) return undefined;
    const end = new AbortController(), all = [], last = new Map();
    let drawing;
    const add = event => {
      if (event.sequence <= last.get(event.node)?.sequence) return;
      if (all.push({ ...event, at: Date.parse(event.time) }) > mostKept) all.shift();
      last.set(event.node, all.at(-1));
      drawing ??= setTimeout(() => { drawing = null; setEvents([...all]); }, 100);
    };
    (async () => {
      while (!end.signal.aborted) {
        const since = [...last.values()].sort((a, b) => a.at - b.at)[0]?.time ?? new Date(Date.now() - hours * 3600e3).toISOString();
        // Errors are ignored here because Frame reports an unreachable node.
        await stream('GET', `/v1/events?follow=true&since=${since}${query}`, undefined, end.signal, add).catch(() => {});
        await pause(3000);
      }
    })();
    return () => { end.abort(); clearTimeout(drawing); };
  }, [query, hours, wanted]);
  return events;
}

// useAudit fetches the audit events of the site's history, which has those of lost hosts too. It does so again when a host comes or goes.
function useAudit(pair, hours) {
  const ask = async signal => {
    const all = [], since = new Date(Date.now() - hours * 3600e3).toISOString();
    await stream('GET', `/v1/events?audit=true&since=${since}`, undefined, signal, event => all.push({ ...event, at: Date.parse(event.time) }));
    return all.slice(-mostKept);
  };
  return usePoll(!pair.error && ask, 0, [hours, pair.hosts.filter(host => host.reachable).length]).value ?? [];
}

// useEvents returns the events of the last hours from all nodes, oldest first.
export function useEvents(pair, hours) {
  const own = useSource('', hours, !pair.error);
  const theirs = useSource('&peer=true', hours, !pair.error && Boolean(pair.peer?.reachable));
  const since = Date.now() - hours * 3600e3;
  const once = new Map([...own, ...theirs, ...useAudit(pair, hours)].map(event => [`${event.node} ${event.sequence} ${event.at}`, event]));
  const failovers = useFailovers(pair, hours) ?? [];
  return [...once.values()].filter(event => event.at >= since).sort((a, b) => a.at - b.at)
    .map(event => event.severity === 'info' ? event : { ...event, rehearsal: rehearsalOf(event, failovers) });
}

// useBackupNews counts the events, on any node, that are about backups and have come since the page was opened.
export function useBackupNews(pair) {
  const own = useSource('', 0, !pair.error);
  const theirs = useSource('&peer=true', 0, !pair.error && Boolean(pair.peer?.reachable));
  return [...own, ...theirs].filter(event => event.kind.startsWith('backup-')).length;
}
