// The forms that rehearse, promote and move the guests of another site.
import { html } from '../lib/ui.js';
import { exactMoment, seconds } from '../lib/format.js';
import { recoveryCommand, recoveryRequest } from '../lib/recovery.js';
import { Check, Field } from './bits.js';
import { detached, operate } from './operate.js';
import { t } from '../words.js';
import { sites } from '../words/sites.js';

/**
 * @import { Copy, Point, Tell } from '../lib/types.js'
 * @typedef {{ vm: string, point: Point, seconds: number, failed?: string }} Started
 */

/** @param {Copy[]} copies */
const subjectOf = copies => copies.length === 1 ? copies[0].vm : sites.guestsOf(copies[0].site);

/** @param {{ copies: Copy[], point?: Point }} props */
const Choice = ({ copies, point }) => html`
  ${point && html`<strong>${sites.fromPoint(exactMoment(point.time))}</strong>`}
  ${copies.length > 1 && html`<div class="fields ticks" role="group" aria-label=${t.guests}>
    ${copies.map(copy => html`<${Check} label=${copy.vm} name="guest-${copy.uuid}" defaultChecked />`)}
  </div>`}`;

/** @param {{ renames?: boolean }} props */
const Fit = ({ renames }) => html`<details>
  <summary>${sites.fit}</summary>
  <div class="stack">
    ${renames && html`<${Field} label=${sites.as} name="as" />`}
    <${Field} label=${sites.networks} hint=${sites.mappingHint} name="networks" data-flag="map" />
    <${Field} label=${sites.pools} hint=${sites.mappingHint} name="pools" data-flag="map-pool" />
    <div class="fields">
      <${Field} label=${t.cpus} name="cpus" type="number" min="1" />
      <${Field} label=${sites.memory} name="memory" type="number" min="1" />
    </div>
  </div>
</details>`;

/**
 * @param {{ path: string, body: object }} request
 * @param {Tell} tell
 * @param {object} [routing]
 * @returns {Promise<{ started?: Started[], warnings?: string[] }>}
 */
const send = ({ path, body }, tell, routing) => detached(path, body, tell, routing);

/**
 * @param {Copy[]} copies
 * @param {Point} [point] The default is the newest.
 */
export const rehearse = (copies, point) => operate({
  title: sites.testNamed(subjectOf(copies)),
  text: sites.testText,
  verb: sites.test,
  fields: html`
    <${Choice} ...${{ copies, point }} />
    <${Field} label=${t.testConsole} name="prompt" data-flag="console" placeholder="login:" />
    <${Check} label=${sites.keep} name="keep" />
    <${Fit} />`,
  command: values => recoveryCommand('test', copies, values, point),
  work: async (values, tell) => {
    const { started = [], warnings } = await send(recoveryRequest('test', copies, values, point), tell);
    const describe = values.keep ? sites.leftRunning : sites.booted;
    const text = started.map(guest => guest.failed ? `${guest.vm}: ${guest.failed}.` : describe(guest.vm, seconds(guest.seconds))).join(' ');

    if (started.some(guest => guest.failed)) throw new Error(text);
    return { text, warnings, stays: true };
  },
});

/**
 * @param {Copy[]} copies
 * @param {Point} [point] The default is the newest.
 */
export const promote = (copies, point) => operate({
  title: sites.promoteNamed(subjectOf(copies)),
  text: sites.promoteText,
  verb: sites.promote,
  danger: true,
  fields: html`
    <${Choice} ...${{ copies, point }} />
    <${Fit} renames=${copies.length === 1} />
    <div class="note bad"><${Check} label=${sites.confirmOff(copies[0].site)} name="off" required /></div>`,
  command: values => recoveryCommand('promote', copies, values, point),
  work: async (values, tell) => {
    const { started = [], warnings } = await send(recoveryRequest('promote', copies, values, point), tell);
    return { text: started.map(guest => sites.promoted(guest.vm, exactMoment(guest.point.time))).join(' '), warnings, stays: true };
  },
});

/** @param {Copy} copy */
export const moveVerb = copy => copy.here ? sites.moveTo(copy.site) : sites.moveHere;

/** @param {Copy} copy */
export const move = copy => operate({
  title: sites.moveNamed(copy.vm, copy.here ? copy.site : sites.thisSite),
  text: sites.moveText,
  verb: moveVerb(copy),
  fields: html`
    <${Field} label=${t.stopTimeout} hint=${sites.timeoutHint} name="timeout" type="number" min="1" />
    ${!copy.here && html`<${Fit} renames />`}`,
  command: values => recoveryCommand('move', [copy], values),
  work: (values, tell) => send(recoveryRequest('move', [copy], values), tell, copy.here ? { ifGuest: { name: copy.vm } } : undefined),
});
