// The disks that a guest's former hosts have kept after failovers.
import { html } from '../lib/ui.js';
import { call, ifSame, ofGuest, stream } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { bytes, moment } from '../lib/format.js';
import { Badge, Field } from './bits.js';
import { Card, Item, operate } from './operate.js';
import { t } from '../words.js';
import { diverged } from '../words/guest.js';

/** @import { DivergedDisks, Guest, May } from '../lib/types.js' */

/**
 * @param {Guest} guest
 * @param {DivergedDisks} disks
 */
const exportDisks = (guest, { node, epoch }) => operate({
  title: diverged.exportTitle,
  verb: diverged.export,
  fields: html`<${Field} label=${diverged.directory(node)} hint=${diverged.directoryHint} name="directory" required />`,
  command: ({ directory }) => commandLine('vm diverged', [guest.name], { export: epoch, to: directory || 'DIRECTORY', node }),
  work: async ({ directory }, tell) => {
    /** @param {{ done_bytes: number, total_bytes: number }} now */
    const report = now => tell({ detached: true, progress: now.done_bytes / now.total_bytes || undefined });
    const options = { epoch, directory: directory.trim() };
    const last = await stream('POST', ofGuest(guest.uuid, 'export-kept'), options, undefined, report, { node, detach: true, ...ifSame(guest) });
    if (!last?.done) throw new Error(t.brokenOff);

    return { text: diverged.exported(last.files ?? []), warnings: last.exact ? [] : [diverged.inexact], stays: true };
  },
});

/**
 * removeDisks names the node, because two nodes can have disks of the same epoch.
 * @param {Guest} guest
 * @param {DivergedDisks} disks
 */
const removeDisks = (guest, { node, epoch }) => operate({
  title: diverged.removeTitle,
  text: diverged.removeText,
  verb: t.remove,
  danger: true,
  command: () => commandLine('vm diverged', [guest.name], { rm: epoch, node }),
  work: () => call('DELETE', `${ofGuest(guest.uuid, 'kept', epoch)}?here=true`, undefined, undefined, { node, ...ifSame(guest) }),
});

/** @param {{ disks: DivergedDisks }} props */
function Worth({ disks }) {
  if (disks.of_replica) return html`<${Badge} tone="idle">${diverged.overwritten}<//>`;
  if (disks.replica_complete) return html`<${Badge} tone="idle">${diverged.complete}<//>`;
  return html`<${Badge} tone="warn">${diverged.incomplete}<//>`;
}

/** @param {{ guest: Guest, may: May }} props */
export const Diverged = ({ guest, may }) => guest.kept && html`
  <${Card} title=${diverged.title}>
    <p class="quiet">${diverged.text}</p>
    ${guest.kept.map(disks => html`
      <${Item} name=${diverged.name(disks.epoch, disks.node)} details=${[[moment(disks.since), bytes(disks.bytes)]]}
        actions=${may('administer') && [[diverged.export, () => exportDisks(guest, disks)], [t.remove, () => removeDisks(guest, disks)]]}>
        <${Worth} disks=${disks} />
      <//>`)}
  <//>`;
