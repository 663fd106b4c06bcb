// The table of all guests, with actions on several at once.
import { html, useState } from '../lib/ui.js';
import { call, ifSame, ofGuest } from '../lib/api.js';
import { commandLine, withoutEmpty } from '../lib/command.js';
import { sentence } from '../lib/format.js';
import { labelsOf, listed, listing, partnerOf } from '../lib/guests.js';
import { carryOut, run } from '../lib/jobs.js';
import { useVitals } from '../lib/load.js';
import { acceptsGuests, coverOf, isProtected, toneOf } from '../lib/pair.js';
import { warningOf } from '../lib/power.js';
import { hintOf } from '../lib/refusal.js';
import { migrationOutcome, snapshotOutcome } from '../lib/results.js';
import { to } from '../lib/route.js';
import { backupText, loadText, unknown, uptimeText } from '../lib/vitals.js';
import { Badge, Empty, Field } from '../parts/bits.js';
import { ask } from '../parts/dialog.js';
import { choices } from '../parts/operate.js';
import { t } from '../words.js';
import { summary } from '../words/guest.js';

const allows = verb => guest => guest.actions?.includes(verb);

const power = verb => ({
  label: t.verbs[verb], textFor: guests => warningOf(verb, guests), danger: verb === 'kill', fits: allows(verb), atOnce: 4, command: `vm ${verb}`,
  work: guest => call('POST', ofGuest(guest.uuid, verb), undefined, undefined, ifSame(guest)),
});

export const actionsFor = hosts => [
  ...['start', 'stop', 'reboot', 'kill'].map(power),
  { label: t.move, textFor: () => t.moveText, fits: allows('migrate'), atOnce: 1, command: 'migrate',
    fields: html`<${Field} label=${t.destination} name="to" options=${{ '': t.bestHost, ...choices(hosts) }} />`,
    work: async (guest, options, signal) => options.to === guest.owner ? { text: t.isThere(guest.owner) }
      : migrationOutcome(await carryOut(ofGuest(guest.uuid, 'migrate'), withoutEmpty(options), signal, () => {}, ifSame(guest))) },
  { label: t.takeSnapshot, fits: guest => !guest.refusals?.capture, atOnce: 1, command: 'snapshot create',
    work: async (guest, _, signal) => {
      const last = await carryOut(ofGuest(guest.uuid, 'snapshots'), {}, signal, () => {}, ifSame(guest));
      return { ...snapshotOutcome(last), warnings: last.warnings };
    } },
];

// applyTo runs an action as one job. One guest's failure does not spare the others. A guest that has changed
// since the dialog was opened is left alone.
export async function applyTo(guests, { label, textFor, danger, fields, command, atOnce, work }) {
  const title = t.forGuests(label, guests.length);
  const options = await ask({
    title, text: textFor?.(guests), danger, fields, verb: label,
    command: flags => guests.map(guest => commandLine(command, [guest.name], flags)).join('\n'),
  });
  if (!options) return;
  await run({ title, cancellable: true, progress: 0 }, async (tell, signal) => {
    const queue = [...guests], failures = [], lines = [];
    let done = 0;
    await Promise.all(Array.from({ length: atOnce }, async () => {
      for (let guest; !signal.aborted && (guest = queue.shift());) {
        try {
          const { text, warnings } = await work(guest, options, signal);
          if (text) lines.push(`${guest.name}: ${text}`);
          tell({ warnings, lines });
        } catch (error) {
          failures.push(`${guest.name}: ${sentence(error.message)} ${hintOf(error)}`);
        }
        tell({ progress: ++done / guests.length, text: t.partOf(done, guests.length) });
      }
    }));
    signal.throwIfAborted();
    if (failures.length) throw Object.assign(new Error(t.someFailed(failures.length, guests.length)), { hint: failures.join(' ') });
    return { stays: lines.length > 0 };
  });
}

function Row({ guest, tick, vitals, isAmbiguous }) {
  const cover = coverOf(guest);
  return html`<tr data-row=${guest.name}>
    ${tick && html`<td>${tick}</td>`}
    <th scope="row"><a href=${to('guests', isAmbiguous ? guest.uuid : guest.name)}>${guest.name}</a>
      ${' '}${guest.pending && html`<${Badge} tone="warn">${t.pending}<//>`}
      ${' '}${guest.locked && html`<${Badge} tone="idle">${summary.locked}<//>`}</th>
    <td><${Badge} tone=${toneOf(guest)}>${guest.template ? t.template : t.states[guest.state] ?? guest.state}<//></td>
    <td class="node">${guest.owner}</td>
    <td class="wide-only node">${partnerOf(guest) || '–'}</td>
    <td class="wide-only">${t.levels[guest.protection.level]?.name} ${isProtected(guest) && html`<small class="cover ${cover.tone}">${cover.text}</small>`}</td>
    <td class="wide-only">${guest.cpus}</td>
    <td class="wide-only">${guest.memory}</td>
    <td class="wide-only figure" data-column="address">${guest.addresses?.[0] ?? unknown}</td>
    <td class="wide-only figure" data-column="load">${loadText(vitals)}</td>
    <td class="wide-only figure" data-column="uptime">${uptimeText(vitals)}</td>
    <td class="wide-only figure" data-column="backup">${backupText(guest)}</td>
    <td class="wide-only labels">${labelsOf(guest).map(label => html`<code class="label">${label}</code> `)}</td>
  </tr>`;
}

export function Guests({ pair: { status, hosts }, may }) {
  const how = listing.use(), set = change => listing.set({ ...listing.get(), ...change }), [ticked, setTicked] = useState([]);
  const vitals = useVitals(), byName = Map.groupBy(status.vms, guest => guest.name);
  const guests = listed(status.vms, how, vitals), selected = guests.filter(guest => ticked.includes(guest.uuid)); // never one that the filter hides
  const filter = name => ({ name, value: how[name], onInput: event => set({ [name]: event.target.value }) });
  const among = (all, names, chosen) => ({ '': all, ...choices([...names, chosen].filter(Boolean).sort()) });
  const tick = (some, label) => may('operate') && html`<input type="checkbox" aria-label=${label} checked=${some.every(guest => selected.includes(guest))}
    onChange=${({ target }) => setTicked([...selected.filter(guest => !some.includes(guest)), ...target.checked ? some : []].map(guest => guest.uuid))} />`;
  const columns = {
    name: t.name, state: t.state, host: t.host, replica: t.replica, protection: t.protection, cpus: t.cpus, memory: t.memory,
    address: summary.address, load: t.load, uptime: summary.uptime, backup: summary.backup,
  };
  return html`<h1>${t.guests}</h1>
    <div class="fields three">
      <${Field} label=${t.search} type="search" ...${filter('text')} />
      <${Field} label=${t.host} options=${among(t.allHosts, hosts.map(host => host.name), how.host)} ...${filter('host')} />
      <${Field} label=${t.label} options=${among(t.anyLabel, status.vms.flatMap(labelsOf), how.label)} ...${filter('label')} />
    </div>
    <div class="row bulk">
      <span class="grow quiet" role="status">${t.listedGuests(guests.length, status.vms.length, selected.length)}</span>
      ${may('operate') && actionsFor(hosts.filter(acceptsGuests).map(host => host.name)).map(action => html`
        <button class="small" disabled=${!selected.some(action.fits)} onClick=${() => applyTo(selected.filter(action.fits), action)}>${action.label}</button>`)}
    </div>
    ${guests.length === 0 ? html`<${Empty}>${status.vms.length ? t.noMatch : t.noGuests}<//>` : html`<div class="card table"><table aria-label=${t.guests}>
      <thead><tr>
        ${may('operate') && html`<td>${tick(guests, t.selectAll)}</td>`}
        ${Object.entries(columns).map(([by, words], i) => html`
          <th scope="col" class=${i > 2 ? 'wide-only' : ''} aria-sort=${by !== how.by ? undefined : how.descending ? 'descending' : 'ascending'}>
            <button class="plain" onClick=${() => set({ by, descending: by === how.by && !how.descending })}>${words}</button>
          </th>`)}
        <th scope="col" class="wide-only quiet">${t.labels}</th>
      </tr></thead>
      <tbody>${guests.map(guest => html`<${Row} key=${guest.uuid} guest=${guest} vitals=${vitals.get(guest.uuid)}
        isAmbiguous=${byName.get(guest.name).length > 1} tick=${tick([guest], t.select(guest.name))} />`)}</tbody>
    </table></div>`}`;
}
