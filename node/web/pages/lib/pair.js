// The status of the cluster, and the health derived from it.
import { call } from './api.js';
import { changes } from './jobs.js';
import { usePoll } from './poll.js';
import { t } from '../words.js';

export function usePair() {
  const ask = signal => Promise.all(['/v1/status', '/v1/alarms'].map(path => call('GET', path, undefined, signal)));
  const { value: [status, standing] = [], error, at } = usePoll(ask, 1000, [changes.use()]);
  if (!status) return { error };
  const self = status.node.name;
  const alone = [{ name: self, reachable: true, cpus: status.node.cpus, memory_bytes: status.node.memory_bytes }];
  const hosts = [...status.cluster?.members ?? alone].sort((a, b) => a.name.localeCompare(b.name))
    .map(host => host.name === self ? { ...host, reachable: true, state: status.node.maintenance ? 'maintenance' : host.state } : host);
  const others = hosts.filter(host => host.name !== self), isUntold = host => host.reachable && !standing.some(({ node }) => node === host.name);
  const peer = others.find(isUntold) ?? others.find(host => host.reachable) ?? others[0];
  const alarms = standing.flatMap(({ node, alarms }) => (alarms ?? []).map(alarm => ({ ...alarm, node })));
  return { status, self, hosts, peer, alarms, untold: peer && isUntold(peer), error, at };
}

export const isUp = guest => guest.state === 'running' || guest.state === 'paused';
export const isProtected = guest => guest.protection.level !== 'none';

// toneOf returns the status colour of a guest: good, warn, bad or idle.
export function toneOf(guest) {
  if (guest.state === 'running') return 'good';
  if (guest.state === 'paused' || guest.recovery?.state === 'starting') return 'warn';
  return guest.run ? 'bad' : 'idle';
}

// coverOf describes the state of a guest's replica.
export function coverOf(guest) {
  const { replica, protection } = guest;
  if (!isProtected(guest)) return { tone: 'idle', text: t.notProtected };
  if (guest.state === 'unknown') return { tone: 'idle', text: t.ownerSilent };
  if (replica?.state === 'resync') return { tone: 'warn', text: t.catchingUp, flows: true, progress: replica.progress };
  if (replica?.state !== 'synced') return { tone: guest.run ? 'warn' : 'idle', text: t.replicaStates[replica?.state] ?? t.replicaStates.none };
  if (replica.lacks) return { tone: 'warn', text: replica.lacks };
  if (!isUp(guest)) return { tone: 'idle', text: t.replicaStates.synced };
  if (protection.level === 'restart') return { tone: 'good', text: t.readyToBoot, flows: true };
  return replica.trial?.state === 'loads' ? { tone: 'good', text: t.readyToResume, flows: true } : { tone: 'warn', text: t.readyToBoot, flows: true };
}

// verdictOf returns the overall status, which is the most serious condition that applies.
export function verdictOf({ status, alarms, untold, peer, error }) {
  if (error) return { tone: 'bad', text: t.noContact };
  if (!status) return { tone: 'idle', text: t.asking };
  const down = status.vms.filter(guest => toneOf(guest) === 'bad');
  if (down.length) return { tone: 'bad', text: t.guestsDown(down.map(guest => guest.name), down.every(guest => guest.state !== 'unknown')) };
  if (alarms.length) return { tone: 'warn', text: t.needsAttention };
  if (untold) return { tone: 'idle', text: t.alarmsUntold(peer.name) };
  if (status.protected) return { tone: 'good', text: t.allWell };
  return status.vms.some(isProtected) ? { tone: 'warn', text: t.needsAttention } : { tone: 'idle', text: t.nothingProtected };
}
