// Relates events, load and snapshots by their IDs, because a name can change, pass to another, or occur twice.

/**
 * isEventOf goes by the name only for an event without a UUID.
 * @param {{ uuid: string, name: string, created?: string }} guest
 * @param {{ vm?: string, at: number, detail?: Record<string, string> }} event
 */
export function isEventOf(guest, event) {
  if (event.detail?.uuid) return event.detail.uuid === guest.uuid;
  return event.vm === guest.name && (!guest.created || event.at >= Date.parse(guest.created));
}

/**
 * loadOf returns a guest's part of a point of the load history.
 * @template {{ vm: string, uuid?: string }} Load
 * @param {{ uuid: string, name: string, created?: string }} guest
 * @param {{ time: string, guests?: Load[] }} point
 */
export const loadOf = (guest, { time, guests }) =>
  guests?.find(({ vm, uuid = '' }) => isEventOf(guest, { vm, at: Date.parse(time), detail: { uuid } }));

/**
 * @typedef {{ id: string, parent_id?: string, time: string, current?: boolean }} Snapshot
 * @typedef {{ snapshot: Snapshot, forks: Chain[] }[]} Chain A line of descent, with the branches that leave it.
 */

/**
 * snapshotTrees returns a chain for each snapshot without a parent. A chain follows the newest child, and ends at the guest's state.
 * @param {Snapshot[]} snapshots
 * @returns {Chain[]}
 */
export function snapshotTrees(snapshots) {
  const ids = new Set(snapshots.map(snapshot => snapshot.id));
  const oldestFirst = snapshots.toSorted((a, b) => Date.parse(a.time) - Date.parse(b.time));
  const byParent = Map.groupBy(oldestFirst, ({ parent_id: parent = '' }) => ids.has(parent) ? parent : '');

  /** @type {(first: Snapshot) => Chain} */
  const chainFrom = first => {
    const chain = [];
    for (let snapshot = /** @type {Snapshot | undefined} */ (first); snapshot;) {
      const children = [...byParent.get(snapshot.id) ?? []];
      const next = snapshot.current ? undefined : children.pop();
      chain.push({ snapshot, forks: children.map(chainFrom) });
      snapshot = next;
    }
    return chain;
  };
  return (byParent.get('') ?? []).map(chainFrom);
}
