// The first tab of a guest: how it is doing, and what there is to do.
import { html } from '../lib/ui.js';
import { useEvents } from '../lib/events.js';
import { bytes } from '../lib/format.js';
import { isEventOf } from '../lib/identity.js';
import { useVitals } from '../lib/load.js';
import { backupText, loadText, unknown, uptimeText } from '../lib/vitals.js';
import { Copies } from './backups.js';
import { Diverged } from './diverged.js';
import { Drill } from './drill.js';
import { Events } from './events.js';
import { InstantRestore } from './instant.js';
import { t } from '../words.js';
import { summary } from '../words/guest.js';

/** @import { Guest, May, Pair } from '../lib/types.js' */

// The tab Events has these kinds too.
const routine = ['requested', 'decision', 'state-tried', 'standby-ready'];

/** @param {{ guest: Guest }} props */
function Figures({ guest }) {
  const vitals = useVitals().get(guest.uuid);
  const figures = [
    [summary.address, guest.addresses?.[0] ?? unknown],
    [t.load, loadText(vitals)],
    [t.memoryOnHost, vitals ? bytes(vitals.resident_bytes) : unknown],
    [summary.uptime, uptimeText(vitals)],
    [summary.lastBackup, backupText(guest)],
  ];

  return html`<dl class="card figures">${figures.map(([name, value]) => html`<div data-figure=${name}><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;
}

/** @param {{ guest: Guest, pair: Pair, may: May }} props */
export function Summary({ guest, pair, may }) {
  const events = useEvents(pair, 24).filter(event => isEventOf(guest, event) && !routine.includes(event.kind));

  return html`
    <${Figures} guest=${guest} />
    <${InstantRestore} ...${{ guest, may }} />
    <${Drill} ...${{ guest, pair, may }} />
    <${Diverged} ...${{ guest, may }} />
    <${Copies} copies=${guest.dr && [guest.dr]} />
    ${events.length > 0 && html`<section class="card"><h2>${summary.latestEvents}</h2><${Events} events=${events.slice(-5)} /></section>`}`;
}
