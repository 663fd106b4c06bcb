// Resource usage of hosts and guests: past values from the agent's history, live values from its counters.
import { call } from './api.js';
import { usePoll } from './poll.js';
import { useRef } from './ui.js';
import { nextVitals } from './vitals.js';

// useVitals returns the present figures of all running guests, by UUID.
export function useVitals() {
  const seen = useRef(new Map());
  const ask = async signal => {
    const readings = await Promise.all(['/v1/usage', '/v1/usage/others'].map(path => call('GET', path, undefined, signal)));
    seen.current = nextVitals(seen.current, readings.flatMap(reading => reading ?? []));
  };

  usePoll(ask, 3000, []);
  return seen.current;
}

// useHistory returns the data points of the last hours, oldest first. It fetches nothing if hours is 0.
export function useHistory(hours, points) {
  const since = () => new Date(Date.now() - hours * 3600e3).toISOString();
  const ask = hours && (signal => call('GET', `/v1/usage/history?points=${points}&since=${since()}`, undefined, signal));
  return usePoll(ask, 20000, [hours]).value?.points ?? [];
}

export const liveEvery = 2000;
const livePoints = 150;

const sum = (list, field) => (list ?? []).reduce((all, one) => all + one[field], 0);

function loadBetween(before, after, seconds) {
  const perSecond = (list, field) => Math.max(0, sum(after[list], field) - sum(before[list], field)) / seconds;
  return {
    ...after, cpu: (after.cpu_seconds - before.cpu_seconds) / seconds, memory_bytes: after.resident_bytes,
    read_bytes: perSecond('disks', 'read_bytes'), written_bytes: perSecond('disks', 'written_bytes'),
    received_bytes: perSecond('cards', 'received_bytes'), sent_bytes: perSecond('cards', 'sent_bytes'),
  };
}

// useLive returns data points for one guest in the format of useHistory, starting at the first poll.
export function useLive(guest, wanted, self) {
  const seen = useRef({ points: [] }).current;
  const ask = async signal => {
    const answer = await call('GET', guest.owner === self ? '/v1/usage' : '/v1/usage/others', undefined, signal);
    const usage = [answer].flat().find(one => one.node === guest.owner);
    if (!usage) return seen.points;
    const now = { node: usage.node, at: Date.parse(usage.time), counters: usage.guests?.find(one => one.uuid === guest.uuid) }, was = seen.last;
    if (was?.node === now.node && now.at > was.at && now.counters?.cpu_seconds >= was.counters?.cpu_seconds) {
      const point = { time: usage.time, guests: [loadBetween(was.counters, now.counters, (now.at - was.at) / 1000)] };
      seen.points = [...seen.points, point].slice(-livePoints);
    }
    seen.last = now;
    return seen.points;
  };
  return usePoll(wanted && ask, liveEvery, [guest.owner]).value ?? [];
}
