// The guests that are replicated with other sites, and their recovery points.
import { html, useState } from '../lib/ui.js';
import { bytes, exactMoment, moment, seconds } from '../lib/format.js';
import { ofCopy } from '../lib/recovery.js';
import { to } from '../lib/route.js';
import { CopyAge } from '../parts/backups.js';
import { Bar, Empty, Failure } from '../parts/bits.js';
import { Card, Item, useList } from '../parts/operate.js';
import { move, moveVerb, promote, rehearse } from '../parts/recovery.js';
import { t } from '../words.js';
import { sites } from '../words/sites.js';

/** @import { Copy, May, Point } from '../lib/types.js' */

const pageSize = 10;

/** @param {Copy} copy */
const canStartHere = copy => !copy.here && Boolean(copy.point);

/**
 * @param {Copy} copy
 * @param {Point} [point]
 */
const recoveries = (copy, point) => canStartHere(copy) ? [[sites.test, () => rehearse([copy], point)], [sites.promote, () => promote([copy], point)]] : [];

/** @param {{ copy: Copy, admin: boolean }} props */
function Points({ copy, admin }) {
  const { value, error } = useList(ofCopy(copy, 'points'), 60000);
  const [shown, setShown] = useState(pageSize);

  /** @type {Point[]} */
  const points = value ?? [];
  const newest = points.toSorted((a, b) => Date.parse(b.time) - Date.parse(a.time)).slice(0, shown);

  return html`<div class="stack tight">
    <${Failure} error=${error} />
    ${!error && value === undefined && html`<${Bar} label=${sites.points} />`}
    ${value !== undefined && !points.length && html`<p class="quiet">${sites.noPoints}</p>`}
    ${newest.map(point => html`<${Item} key=${point.id} name=${exactMoment(point.time)} actions=${admin && recoveries(copy, point)}
      details=${[[point.id.slice(0, 8), bytes(point.bytes), sites.added(bytes(point.stored_bytes)),
        point.kept_until && sites.keptUntil(moment(point.kept_until))]]} />`)}
    ${points.length > shown && html`<button onClick=${() => setShown(shown + pageSize)}>${sites.olderPoints}</button>`}
  </div>`;
}

/**
 * Replicated lists the points only on request, because that may take a call to the other site.
 * @param {{ copy: Copy, admin: boolean }} props
 */
function Replicated({ copy, admin }) {
  const [isOpen, setOpen] = useState(false);
  const actions = [...recoveries(copy), copy.state !== 'ended' && [moveVerb(copy), () => move(copy)]];

  return html`<div data-copy=${copy.vm}>
    <${Item} name=${copy.vm} href=${copy.here && to('guests', copy.vm)} actions=${admin && actions}
      details=${[copy.rpo_seconds > 0 && t.copyRPO(seconds(copy.rpo_seconds)), copy.problem, copy.obstacle]}>
      <${CopyAge} copy=${copy} />
    <//>
    <details class="points" onToggle=${(/** @type {ToggleEvent} */ event) => setOpen(event.newState === 'open')}>
      <summary>${sites.points}</summary>
      ${isOpen && html`<${Points} ...${{ copy, admin }} />`}
    </details>
  </div>`;
}

/** @param {Copy} copy */
const groupOf = ({ here, site }) => here ? sites.to(site) : sites.from(site);

/** @param {{ title: string, copies: Copy[], admin: boolean }} props */
function Group({ title, copies, admin }) {
  const ready = copies.filter(copy => canStartHere(copy) && copy.state !== 'ended');
  const actions = [[sites.testAll, () => rehearse(ready)], [sites.promoteAll, () => promote(ready)]];

  return html`<${Card} title=${title} actions=${admin && ready.length > 1 && actions}>
    ${copies.map(copy => html`<${Replicated} key=${copy.uuid} ...${{ copy, admin }} />`)}
  <//>`;
}

/** @param {{ may: May }} props */
export function Sites({ may }) {
  const { value, error } = useList('/v1/dr', 2000);

  /** @type {Copy[]} */
  const copies = value?.guests ?? [];
  const titles = [...new Set(copies.map(groupOf))].sort();

  return html`<h1>${sites.tab}</h1>
    <${Failure} error=${error} />
    ${value && !copies.length && html`<${Empty}>${sites.none}<//>`}
    ${titles.map(title => html`<${Group} key=${title} title=${title} copies=${copies.filter(copy => groupOf(copy) === title)} admin=${may('administer')} />`)}`;
}
