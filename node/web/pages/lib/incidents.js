// Groups the alarms that one unreachable host causes into an incident.
import { partnerOf } from './guests.js';

const ofHost = ['peer-lost', 'path-lost', 'witness-lost', 'witness-not-in-force', 'etcd-member-failed', 'service-degraded'];
const ofProtection = ['not-protected', 'unprotected', 'rpo-exceeded', 'resync-failing', 'checkpoint-late', 'output-not-held', 'replica-unplaced'];

const mentions = (alarm, name) => alarm.text.split(/[^\w.-]+/).some(word => word.replace(/\.$/, '') === name);

// incidentsOf returns an incident for each such host, and the alarms that belong to none.
export function incidentsOf({ status, hosts, alarms }, failovers) {
  let rest = alarms;
  const incidents = hosts.filter(host => !host.reachable && !['down', 'maintenance'].includes(host.state)).map(host => {
    const silence = host.seen_seconds_ago, own = status.vms.filter(guest => guest.owner === host.name);
    const exposed = status.vms.filter(guest => guest.owner !== host.name && partnerOf(guest) === host.name);
    const voteless = status.vms.filter(guest => guest.redundancy?.third_vote === host.name);
    const isHit = name => !name || [...own, ...exposed, ...voteless].some(guest => guest.name === name);
    const caused = rest.filter(alarm => ofHost.includes(alarm.kind) ? mentions(alarm, host.name) : ofProtection.includes(alarm.kind) && isHit(alarm.vm));
    rest = rest.filter(alarm => !caused.includes(alarm));
    const moved = status.vms.filter(guest => guest.owner !== host.name &&
      failovers.some(({ turn, from }) => turn.vm === guest.name && from === host.name && Date.now() - turn.at < silence * 1000));
    const hasSpare = status.cluster.grown && hosts.filter(one => one.reachable && one.state !== 'maintenance').length > 1 &&
      !alarms.some(alarm => ['etcd-unavailable', 'replica-unplaced'].includes(alarm.kind));
    const reprotectIn = hasSpare ? Math.max(0, status.cluster.reprotect_after_seconds - silence) : undefined;
    return { host, down: own.filter(guest => guest.run), moved, exposed, voteless, reprotectIn, alarms: caused };
  });
  return { incidents, rest };
}
