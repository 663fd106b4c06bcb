// A guest that runs while its disks stream from a backup or a recovery point.
import { html } from '../lib/ui.js';
import { ifSame, ofGuest } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { percent } from '../lib/format.js';
import { Bar, Check } from './bits.js';
import { Card, detached, operate } from './operate.js';
import { instant } from '../words/guest.js';

/** @import { Guest, May } from '../lib/types.js' */

/** @param {Guest} guest */
const finish = guest => operate({
  title: instant.finishTitle(guest.name),
  text: instant.finishText,
  verb: instant.finish,
  fields: html`<${Check} label=${instant.acceptLoss} name="loss" data-flag="accept-loss" />`,
  command: ({ loss }) => commandLine('backup finish', [guest.name], { 'accept-loss': Boolean(loss) }),
  work: ({ loss }, tell) => detached(ofGuest(guest.uuid, 'finish-restore'), { accept_loss: Boolean(loss) }, tell, ifSame(guest)),
});

/** @param {{ guest: Guest, may: May }} props */
export const InstantRestore = ({ guest, may }) => guest.filling && html`
  <${Card} title=${instant.title} actions=${[may('administer') && [instant.finish, () => finish(guest)]]}>
    <${Bar} part=${guest.filling.progress} label=${instant.title} />
    <p class="quiet">${instant.streaming(percent(guest.filling.progress))}</p>
  <//>`;
