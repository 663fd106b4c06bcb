// The status of the cluster, as the agent reports it.
import { call } from './api.js';
import { changes } from './jobs.js';
import { usePoll } from './poll.js';

export { coverOf, toneOf, verdictOf } from './health.js';

export function usePair() {
  const ask = signal => call('GET', '/v1/status', undefined, signal);
  const { value: status, error, at } = usePoll(ask, 1000, [changes.use()]);
  if (!status) return { error };
  const self = status.node.name;
  const alone = [{ name: self, reachable: true, cpus: status.node.cpus, memory_bytes: status.node.memory_bytes }];
  const hosts = [...status.cluster?.members ?? alone].sort((a, b) => a.name.localeCompare(b.name))
    .map(host => host.name === self ? { ...host, reachable: true, state: status.node.maintenance ? 'maintenance' : host.state } : host);
  const others = hosts.filter(host => host.name !== self);
  const peer = others.find(host => host.reachable) ?? others[0];
  return { status, self, hosts, peer, alarms: status.alarms ?? [], error, at };
}

export const acceptsGuests = host => host.reachable && !['maintenance', 'down', 'removed'].includes(host.state);
export const isUp = guest => guest.state === 'running' || guest.state === 'paused';
export const isProtected = guest => guest.protection.level !== 'none';
