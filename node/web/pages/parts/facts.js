// A guest's protection, hardware and CD drives.
import { html } from '../lib/ui.js';
import { call, ifUnchanged, ofGuest } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { seconds, sizeAndUse } from '../lib/format.js';
import { partnerOf } from '../lib/guests.js';
import { run } from '../lib/jobs.js';
import { coverOf, isProtected } from '../lib/pair.js';
import { Badge, List } from './bits.js';
import { ImageField } from './images.js';
import { operate } from './operate.js';
import { t } from '../words.js';
import { network } from '../words/network.js';

const lines = list => list?.length > 0 && list.map(line => html`<div>${line}</div>`);

// poolsOf names the pools of a disk and its replica, unless both are in the built-in pool.
function poolsOf(guest, name) {
  const { pool, replica_pool: replicaPool, shared } = guest.disks?.find(disk => disk.name === name) ?? {};
  return [pool, replicaPool].some(one => one && one !== 'local') && t.inPools(pool, replicaPool, shared);
}

const setDrive = (guest, spec, number, drive) =>
  call('PATCH', ofGuest(guest.uuid), { cdroms: spec.cdroms.with(number, drive) }, undefined, ifUnchanged(guest));

const insert = (guest, spec, number) => operate({
  title: t.insertCD, verb: t.insert,
  fields: html`<${ImageField} label=${t.cdImage} node=${guest.owner} name="image" required />`,
  command: ({ image }) => commandLine('vm cdrom', [guest.name, image || 'FILE'], { drive: number && number + 1 }),
  work: drive => setDrive(guest, spec, number, drive),
});

const Drive = ({ guest, spec, drive, number, may }) => html`<div class="row drive">
  <span class="grow" title=${drive.image}>${drive.image?.split('/').pop() ?? t.emptyDrive}</span>
  ${may('administer') && html`
    <button class="small" onClick=${() => insert(guest, spec, number)}>${t.insert}</button>
    ${drive.image && html`<button class="small" onClick=${() => run({ title: t.ejectCD }, () => setDrive(guest, spec, number, {}))}>${t.eject}</button>`}`}
</div>`;

export function Facts({ guest, spec, may, isOutdated }) {
  const cover = coverOf(guest), level = t.levels[guest.protection.level];
  return html`<div class="stack">
    <section class="card stack">
      <h2>${t.protection}</h2>
      <p class="quiet">${level?.text}</p>
      ${guest.protection.pending && html`<p>${t.levelPending(t.levels[guest.protection.pending]?.name)}</p>`}
      ${isProtected(guest) && html`<${List} rows=${[
        [t.level, level?.name],
        [t.replica, html`<${Badge} tone=${cover.tone}>${cover.text}<//>`],
        [t.replicaHost, partnerOf(guest)],
        [t.why, guest.replica?.reason],
        [t.wouldLose, guest.rpo_seconds !== null && cover.flows && guest.protection.level === 'resume' && t.workOf(seconds(guest.rpo_seconds))],
        [t.commits, cover.flows && guest.protection.now === 'resume' && (guest.protection.durable_in_force ? t.commitsKept : t.commitsAtRisk)],
        [t.checkpointPause, guest.checkpoint?.pause_ms && seconds(guest.checkpoint.pause_ms / 1000)],
      ]} />`}
    </section>
    <section class="card stack">
      <h2>${t.machine}</h2>
      <${List} rows=${[
        [t.cpus, guest.cpus], [t.memory, guest.memory],
        [t.disks, lines(spec?.disks?.map(disk => [disk.name, sizeAndUse(guest.disks?.find(one => one.name === disk.name), disk.size),
          poolsOf(guest, disk.name)].filter(Boolean).join(' · ')))],
        [t.network, lines(spec?.nics?.map(nic => [nic.bridge ?? nic.network ?? nic.tap ?? nic.type, nic.mac].filter(Boolean).join(' · ')))],
        [network.dropped, lines(guest.dropped?.map(network.droppedFor))],
        [t.devices, lines(guest.devices?.map(device => [device.name, device.problem && t.missing].filter(Boolean).join(' · ')))],
        [t.addresses, lines(guest.addresses)],
        [t.home, guest.home],
      ]} />
    </section>
    ${spec?.cdroms?.length > 0 && html`<section class="card stack" aria-busy=${isOutdated}>
      <h2>${t.cd}</h2>
      ${spec.cdroms.map((drive, number) => html`<${Drive} ...${{ guest, spec, drive, number, may }} />`)}
    </section>`}
  </div>`;
}
