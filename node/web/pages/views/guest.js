// The page of one guest.
import { html, useEffect, useRef } from '../lib/ui.js';
import { call, ofGuest } from '../lib/api.js';
import { useEvents } from '../lib/events.js';
import { listing, neighboursOf } from '../lib/guests.js';
import { isEventOf } from '../lib/identity.js';
import { changes } from '../lib/jobs.js';
import { toneOf } from '../lib/pair.js';
import { usePoll } from '../lib/poll.js';
import { correctRoute, to } from '../lib/route.js';
import { Alarms } from '../parts/alarms.js';
import { GuestBackups } from '../parts/backups.js';
import { Badge, Code, Empty } from '../parts/bits.js';
import { Boundary } from '../parts/boundary.js';
import { Events } from '../parts/events.js';
import { Facts } from '../parts/facts.js';
import { GuestLoad } from '../parts/load.js';
import { currentGuests } from '../parts/operate.js';
import { Pending } from '../parts/pending.js';
import { Power } from '../parts/power.js';
import { Screen } from '../parts/screen.js';
import { Serial } from '../parts/serial.js';
import { Settings } from '../parts/settings.js';
import { Snapshots } from '../parts/snapshots.js';
import { Summary } from '../parts/summary.js';
import { t } from '../words.js';
import { summary } from '../words/guest.js';

const History = ({ guest, pair }) => html`<section class="card">
  <h2 class="unseen">${t.events}</h2>
  <${Events} events=${useEvents(pair, 168).filter(event => isEventOf(guest, event)).slice(-60)} />
</section>`;

// ByHand shows the command for a manual failover. There is no button, because only a person at the host
// can confirm that it is powered off.
const ByHand = ({ promote, here }) => html`<div class="note bad stack tight">
  ${promote.cut_off && html`<p>${promote.cut_off}</p>`}
  <strong>${t.onlyIfOff([promote.peer_off, ...promote.also_off ?? []], here)}</strong>
  <${Code} text=${promote.command} />
  <p>${promote.cost}</p>
  ${promote.removes_hosts && html`<p>${t.removesHosts}</p>`}
</div>`;

const tabNames = { summary: summary.tab, ...t.tabs };
const parts = {
  summary: Summary, screen: Screen, serial: Serial, graphs: GuestLoad, settings: Settings, snapshots: Snapshots, backups: GuestBackups, events: History,
};

// useGuest finds a guest by the name or UUID in the address, and follows it through a rename.
function useGuest(guests, name, tab) {
  const shown = useRef();
  const guest = guests.find(one => one.uuid === (shown.current ?? name)) ?? guests.find(one => one.name === name);
  shown.current = guest?.uuid;
  useEffect(() => {
    if (guest && ![guest.name, guest.uuid].includes(name)) correctRoute('guests', guest.name, tab ?? '');
  }, [guest?.name]);
  return guest;
}

// detailsOf adds next, the spec with the pending changes, with which the forms begin.
async function detailsOf(uuid, isAdmin, signal) {
  const details = await call('GET', ofGuest(uuid), undefined, signal);
  const preview = isAdmin && details.pending && await call('POST', ofGuest(uuid, 'preview'), {}, signal).catch(() => {}); // the page works without it
  return { ...details, next: preview?.next ?? details.spec };
}

// Missing asks anew before it says so, because the page's status may be older than the guest.
function Missing({ name }) {
  const { value: guests, error } = usePoll(currentGuests, 2000, []);
  const isMissing = error || guests?.every(guest => guest.name !== name);
  return isMissing && html`<${Empty}><h1>${t.noSuchGuest(name)}</h1><a href=${to()}>${t.backToPair}</a><//>`;
}

export function Guest({ pair, may, name, tab }) {
  const brief = useGuest(pair.status.vms, name, tab);
  const edition = `${changes.use()} ${brief?.revision}`;
  const { value: details, error } = usePoll(brief && (async signal => ({ ...await detailsOf(brief.uuid, may('administer'), signal), edition })), 10000,
    [edition, brief?.uuid, JSON.stringify(brief?.pending)]);
  const isOutdated = !error && details?.edition !== edition; // the agent would refuse a form from before the last change
  const { spec, next: nextSpec, disks } = details?.uuid === brief?.uuid && details || {};
  if (!brief) return html`<${Missing} name=${name} />`;
  const guest = {
    ...brief, revision: details?.revision, // that of the spec which the page shows
    disks: brief.disks?.map(disk => ({ ...disks?.find(one => one.path === disk.path), ...disk })), // a list has no sizes
  };
  const [previous, next] = neighboursOf(brief, pair.status.vms, listing.get());
  const tabs = Object.keys(parts)
    .filter(one => ({ screen: may('operate') && spec?.display === 'vnc', serial: may('operate'), settings: may('administer') })[one] ?? true);
  const shown = tabs.includes(tab) ? tab : tabs[0], alarms = pair.alarms.filter(alarm => alarm.vm === guest.name);
  return html`
    <nav class="row neighbours" aria-label=${t.guests}>
      <a class="grow" href=${to('guests')}>${t.allGuests}</a>
      ${previous && html`<a rel="prev" href=${to('guests', previous.name, tab ?? '')}>← ${previous.name}</a>`}
      ${next && html`<a rel="next" href=${to('guests', next.name, tab ?? '')}>${next.name} →</a>`}
    </nav>
    <div class="row heading">
      <div class="row grow">
        <h1>${guest.name}</h1>
        <${Badge} tone=${toneOf(guest)}>${t.stateOn(guest.template ? t.template : t.states[guest.state] ?? guest.state, guest.owner)}<//>
        ${guest.locked && html`<${Badge} tone="idle">${summary.locked}<//>`}
        ${guest.reason && html`<span class="quiet">${guest.reason}</span>`}
      </div>
      <${Power} ...${{ guest, pair, may }} />
    </div>
    ${(guest.description || guest.labels) && html`<p class="row quiet">${guest.description}
      ${Object.entries(guest.labels ?? {}).map(label => html`<code class="label">${label.join('=')}</code>`)}</p>`}
    ${alarms.length > 0 && html`<div class="note warn"><${Alarms} alarms=${alarms} /></div>`}
    ${guest.promote && html`<${ByHand} promote=${guest.promote} here=${guest.node} />`}
    <${Pending} guest=${brief} may=${may} />
    ${spec && html`<div class="beside">
      <div class="stack" aria-busy=${shown === 'settings' && isOutdated}>
        <nav class="tabs" aria-label=${name}>
          ${tabs.map(one => html`<a href=${to('guests', name, one)} aria-current=${one === shown ? 'page' : undefined}>${tabNames[one]}</a>`)}
        </nav>
        <${Boundary} key=${shown + guest.uuid}><${parts[shown]} ...${{ guest, spec, nextSpec, pair, may }} /><//>
      </div>
      <${Facts} ...${{ guest, spec, may, isOutdated }} />
    </div>`}`;
}
