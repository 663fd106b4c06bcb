// The failovers that the agent reports.
import { call } from './api.js';
import { usePoll } from './poll.js';

/**
 * useFailovers returns those of the last hours, newest first, or nothing until the first answer.
 * @param {{ status: { vms: { owner: string, health?: string }[] } }} pair
 * @param {number} hours
 * @param {number} [every] The time between polls, in ms.
 * @returns {import('./failover-card.js').Failover[] | undefined}
 */
export function useFailovers({ status }, hours, every = 10000) {
  /** @param {AbortSignal} signal */
  const ask = signal => {
    const since = new Date(Date.now() - hours * 3600e3).toISOString();
    return call('GET', `/v1/failovers?since=${since}`, undefined, signal);
  };

  // A failover shows in the status first, so the poll itself can be slow.
  const places = status.vms.map(guest => `${guest.owner} ${guest.health}`).join();
  return usePoll(ask, every, [hours, places]).value;
}
