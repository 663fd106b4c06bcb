// Gives a guest a disk of a snapshot or a backup, from which a user can fetch files.
import { html } from '../lib/ui.js';
import { call, ifSame, ofGuest } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { Field } from './bits.js';
import { choices, operate } from './operate.js';
import { t } from '../words.js';
import { stored, targets } from '../words/results.js';

/**
 * @import { Guest } from '../lib/types.js'
 * @typedef {{ id: string, uuid: string, disks: { name: string }[] }} Source
 */

/** @param {Source} source */
const disksOf = source => source.disks.map(disk => disk.name).filter(name => name !== 'firmware' && name !== 'tpm');

/**
 * @param {string} label
 * @param {Source} source
 * @param {Guest[]} guests
 */
function attach(label, source, guests) {
  const byUUID = Object.fromEntries(guests.map(guest => [guest.uuid, guest]));
  const names = Object.fromEntries(guests.map(guest => [guest.uuid, guest.name]));

  return operate({
    title: stored.attachTitle(label),
    text: stored.attachText,
    verb: stored.attach,
    fields: html`<div class="fields">
      <${Field} label=${t.disk} name="disk" options=${choices(disksOf(source))} />
      <${Field} label=${stored.attachTo} name="guest" required defaultValue=${source.uuid}
        options=${source.uuid in names ? names : { '': targets.choose, ...names }} />
    </div>`,
    command: ({ guest, disk }) => commandLine('vm disk add', [names[guest] ?? 'NAME'], { from: `${source.id}:${disk}` }),
    work: ({ guest, disk }) =>
      call('POST', ofGuest(guest, 'attachments'), { from: `${source.id}:${disk}` }, undefined, ifSame(byUUID[guest])),
  });
}

/**
 * attachAction returns a button for Item, or false if there is nothing to attach or no guest to take it.
 * @type {(label: string, source: Source, guests: Guest[]) => [string, () => unknown] | false}
 */
export const attachAction = (label, source, guests) => {
  const reachable = guests.filter(guest => guest.state !== 'unknown');
  return disksOf(source).length > 0 && reachable.length > 0 && [stored.attach, () => attach(label, source, reachable)];
};
