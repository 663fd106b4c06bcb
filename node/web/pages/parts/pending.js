// The changes that wait for a guest's next start.
import { html } from '../lib/ui.js';
import { call, ifSame, ifUnchanged, ofGuest } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { pendingRows } from '../lib/pending.js';
import { List } from './bits.js';
import { Card, operate } from './operate.js';
import { t } from '../words.js';

export const discard = guest => operate({
  title: t.discardPending(guest.name), verb: t.discard, fields: html`<${List} rows=${pendingRows(guest.pending)} />`,
  command: () => commandLine('vm set', [guest.name], { 'discard-pending': true }),
  work: () => call('DELETE', ofGuest(guest.uuid, 'pending'), undefined, undefined, ifUnchanged(guest)),
});

// orAtNextStart makes a change now if the guest can take it, and otherwise stores it. list is disks or nics, to add to those.
/** @type {(method: string, guest: object, body: object, options?: { list?: string, force?: boolean }) => Promise<object>} */
export async function orAtNextStart(method, guest, body, { list, force = false } = {}) {
  const routing = list ? ifSame(guest) : ifUnchanged(guest); // an addition replaces nothing
  const changed = await call(method, `${ofGuest(guest.uuid, 'pending', ...list ? [list] : [])}?force=${force}`, body, undefined, routing);
  const isNew = ({ field, to }) => !guest.pending?.some(earlier => earlier.field === field && earlier.to === to);
  return { warnings: changed.warnings, text: changed.pending?.some(isNew) && t.savedAsPending };
}

export const Pending = ({ guest, may }) => guest.pending && html`
  <${Card} title=${t.pendingChanges} actions=${[may('administer') && [t.discard, () => discard(guest)]]}>
    <p class="quiet">${t.pendingText}</p>
    <${List} rows=${pendingRows(guest.pending)} />
  <//>`;
