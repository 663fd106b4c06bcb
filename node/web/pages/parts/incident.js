// One unreachable host, with its consequences and what happens next.
import { html } from '../lib/ui.js';
import { seconds } from '../lib/format.js';
import { to } from '../lib/route.js';
import { Alarms } from './alarms.js';
import { List } from './bits.js';
import { t } from '../words.js';

export const links = (guests, withHost) => guests.length > 0 && guests.map((guest, i) => html`${i > 0 && ', '}<span class="whole">
  <a href=${to('guests', guest.name)}>${guest.name}</a>${withHost && ` ${t.on(guest.owner)}`}</span>`);

export function Incident({ host, down, moved, exposed, voteless, reprotectIn, alarms }) {
  const next = [
    exposed.length > 0 && (reprotectIn === undefined ? t.resyncOnReturn(host.name) : reprotectIn ? t.newReplicasIn(seconds(reprotectIn), host.name) : t.newReplicasNow),
    voteless.length > 0 && t.voteOnReturn(host.name), down.some(guest => guest.promote) && t.promoteByHand,
    down.some(guest => guest.protection.level === 'none') && t.startOnReturn(host.name),
  ];
  return html`<section class="incident stack tight" data-incident=${host.name}>
    <h2>${t.hostLost(host.name, host.seen_seconds_ago && seconds(host.seen_seconds_ago))}</h2>
    <${List} rows=${[
      [t.mayBeDown, links(down)], [t.failedOver, links(moved, true)], [t.withoutReplica, links(exposed)], [t.withoutVote, links(voteless)],
      [t.whatNext, next.filter(Boolean).join(' ')],
    ]} />
    ${alarms.length > 0 && html`<details><summary>${t.causedAlarms(alarms.length)}</summary><${Alarms} alarms=${alarms} /></details>`}
  </section>`;
}
