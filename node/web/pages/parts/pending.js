// The changes that wait for a guest's next start.
import { html } from '../lib/ui.js';
import { call, ofGuest } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { List } from './bits.js';
import { Card, operate } from './operate.js';
import { t } from '../words.js';

const discard = guest => operate({
  title: t.discardPending(guest.name), verb: t.discard,
  command: () => commandLine('vm set', [guest.name], { 'discard-pending': true }),
  work: () => call('DELETE', ofGuest(guest.uuid, 'pending')),
});

// orAtNextStart makes a change now if the guest can take it, and otherwise stores it.
export async function orAtNextStart(method, uuid, body, ...list) {
  const changed = await call(method, ofGuest(uuid, 'pending', ...list), body);
  return { warnings: changed.warnings, text: changed.pending && t.savedAsPending };
}

export const Pending = ({ guest, may }) => guest.pending && html`
  <${Card} title=${t.pendingChanges} actions=${[may('administer') && [t.discard, () => discard(guest)]]}>
    <p class="quiet">${t.pendingText}</p>
    <${List} rows=${guest.pending.map(({ field, from, to }) => [field, `${from || '–'} → ${to || '–'}`])} />
  <//>`;
