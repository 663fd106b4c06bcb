// A guest's snapshots as a tree, each below its parent, and those of removed guests.
import { html } from '../lib/ui.js';
import { call, ifSame, ofGuest } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { bytes, moment } from '../lib/format.js';
import { snapshotTrees } from '../lib/identity.js';
import { changes } from '../lib/jobs.js';
import { usePoll } from '../lib/poll.js';
import { contentsOf, restoreEffect, restoreOutcome, snapshotOutcome } from '../lib/results.js';
import { attachAction } from './attach.js';
import { Check, Empty, Failure, Field } from './bits.js';
import { Icon } from './icon.js';
import { Buttons, Card, currentGuests, detached, explainRefusal, Item, operate, useList } from './operate.js';
import { t } from '../words.js';
import { stored } from '../words/results.js';

const ofSnapshot = ({ uuid, id }, ...more) => ofGuest(uuid, 'snapshots', id, ...more);

// argumentsOf names a snapshot for a command, by IDs where names could mean another one.
function argumentsOf(snapshot, all, guests) {
  const hasNamesake = all.some(other => other.uuid === snapshot.uuid && other.name === snapshot.name && other.id !== snapshot.id);
  return [guests.some(guest => guest.uuid === snapshot.uuid) ? snapshot.vm : snapshot.uuid, hasNamesake ? snapshot.id : snapshot.name];
}

const take = guest => guest.refusals?.capture ? explainRefusal(guest, 'capture', t.takeSnapshot) : operate({
  title: t.takeSnapshot, verb: t.take,
  fields: html`<${Field} label=${t.name} hint=${t.snapshotNameHint} name="name" /><${Field} label=${t.description} name="description" />
    <${Check} label=${t.withMemory} name="memory" defaultChecked />`,
  command: ({ name, description, memory }) => commandLine('snapshot create', [guest.name, name].filter(Boolean), { description, 'no-memory': !memory }),
  work: async ({ name, description, memory }, tell) =>
    snapshotOutcome(await detached(ofGuest(guest.uuid, 'snapshots'), { name, description, no_memory: !memory }, tell, ifSame(guest))),
});

const restore = (guest, snapshot, args) => operate({
  title: t.restoreNamed(snapshot.name), verb: t.restore, danger: true, forcible: true,
  text: `${t.restoreText(moment(snapshot.time))} ${stored.revertsHardware} ${restoreEffect(guest, snapshot.memory)}`,
  fields: html`<${Check} label=${t.keepCurrent} name="keep" defaultChecked />
    ${snapshot.memory && html`<${Check} label=${t.bootInstead} hint=${restoreEffect(guest, false)} name="boot" data-flag="no-memory" />`}
    <${Check} label=${stored.acceptLoss} name="accept-loss" />`,
  command: ({ keep, boot, 'accept-loss': loss }) =>
    commandLine('snapshot restore', args, { 'discard-current': !keep, 'no-memory': Boolean(boot), 'accept-loss': Boolean(loss) }),
  work: async ({ keep, boot, 'accept-loss': loss }, tell, _, force) => {
    const options = { discard_current: !keep, no_memory: Boolean(boot), accept_loss: Boolean(loss), force };
    const last = await detached(ofSnapshot(snapshot, 'restore'), options, tell, ifSame(guest));
    const guests = await currentGuests().catch(() => []); // the restore has succeeded nevertheless
    return restoreOutcome(last, guests.find(one => one.uuid === guest.uuid));
  },
});

const clone = (snapshot, args) => operate({
  title: t.cloneNamed(snapshot.name), text: t.cloneText, verb: t.clone, forcible: true,
  fields: html`<${Field} label=${t.name} name="name" required /><${Check} label=${t.startAtOnce} name="start" />`,
  command: ({ name, start }) => commandLine('snapshot clone', [...args, name || 'NEW'], { start: Boolean(start) }),
  work: ({ name, start }, tell, _, force) => detached(ofSnapshot(snapshot, 'clone'), { name, start: Boolean(start), force }, tell),
});

const remove = (snapshot, args) => operate({
  title: t.removeNamed(snapshot.name), text: t.removeSnapshotText(moment(snapshot.time)), verb: t.remove, danger: true,
  command: () => commandLine('snapshot rm', args),
  work: () => call('DELETE', ofSnapshot(snapshot)),
});

function actionsFor(snapshot, { all, guests, may }) {
  const args = argumentsOf(snapshot, all, guests), guest = guests.find(one => one.uuid === snapshot.uuid);
  return [
    guest && may('operate') && [t.restore, () => guest.refusals?.restore ? explainRefusal(guest, 'restore', t.restore) : restore(guest, snapshot, args)],
    ...may('administer')
      ? [attachAction(snapshot.name, snapshot, guests), [t.clone, () => clone(snapshot, args)], [t.remove, () => remove(snapshot, args)]] : [],
  ];
}

const factsOf = snapshot => [
  moment(snapshot.time), contentsOf(snapshot), bytes(snapshot.stored_bytes), t.on((snapshot.nodes ?? []).join(', ')),
  snapshot.expires && stored.expires(moment(snapshot.expires)),
].filter(Boolean);

const Node = ({ snapshot, around }) => html`<div class="snapshot row" data-snapshot=${snapshot.name}>
  <div class="grow">
    <strong>${snapshot.name}</strong>
    ${snapshot.description ? html`<p>${snapshot.description}</p>` : html`<br />`}
    <small>${factsOf(snapshot).join(' · ')}</small>
  </div>
  <${Buttons} actions=${actionsFor(snapshot, around)} subject=${snapshot.name} />
</div>`;

// Branch renders a chain of snapshots. Only forks are indented, so a long history stays narrow.
const Branch = ({ chain, around }) => html`<ol class="tree">
  ${chain.map(({ snapshot, forks }) => html`<li key=${snapshot.id}>
    <${Node} ...${{ snapshot, around }} />
    ${forks.map(fork => html`<${Branch} chain=${fork} around=${around} />`)}
  </li>`)}
  ${chain.at(-1).snapshot.current && html`<li class="here"><div class="snapshot"><strong>${t.guestIsHere}</strong></div></li>`}
</ol>`;

export function Snapshots({ guest, pair, may }) {
  const list = guest.state !== 'unknown' && (signal => call('GET', ofGuest(guest.uuid, 'snapshots'), undefined, signal));
  const { value, error } = usePoll(list, 15000, [changes.use(), guest.owner]);
  const all = value?.filter(snapshot => !snapshot.temporary) ?? [], around = { all, guests: pair.status.vms, may };
  return html`<section class="card stack">
    <div class="row">
      <h2 class="grow">${t.snapshots}</h2>
      ${may('operate') && html`<button onClick=${() => take(guest)}><${Icon} name="plus" />${t.takeSnapshot}</button>`}
    </div>
    <${Failure} error=${error} />
    ${value && !all.length && html`<${Empty}>${t.noSnapshots}<//>`}
    ${snapshotTrees(all).map(chain => html`<${Branch} ...${{ chain, around }} />`)}
  </section>`;
}

export function OrphanedSnapshots({ guests, may }) {
  const { value, error } = useList('/v1/snapshots', 60000);
  const all = value?.filter(snapshot => !snapshot.temporary && !guests.some(guest => guest.uuid === snapshot.uuid)) ?? [];
  return (all.length > 0 || error) && html`<${Card} title=${stored.ofRemoved} error=${error}>
    ${all.map(snapshot => html`<${Item} key=${snapshot.id} name=${`${snapshot.vm}, ${snapshot.name}`} details=${[snapshot.description, factsOf(snapshot)]}
      actions=${actionsFor(snapshot, { all, guests, may })} />`)}
  <//>`;
}
