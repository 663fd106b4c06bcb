// The timeline: failovers with their votes, and the event log.
import { html, useState } from '../lib/ui.js';
import { useEvents } from '../lib/events.js';
import { useFailovers } from '../lib/failovers.js';
import { Check, Empty, Switch } from '../parts/bits.js';
import { Events } from '../parts/events.js';
import { Failover } from '../parts/failover.js';
import { t } from '../words.js';

const page = 30;

export function Timeline({ pair }) {
  const [hours, setHours] = useState(24), [shown, setShown] = useState(page);
  const [sought, seek] = useState(''), [grave, setGrave] = useState(false);
  const events = useEvents(pair, hours);
  const failovers = useFailovers(pair, hours);
  const found = events.filter(event => (!grave || (event.severity !== 'info' && !event.rehearsal)) &&
    [event.vm, event.kind, event.message].join(' ').toLowerCase().includes(sought.toLowerCase()));
  return html`
    <div class="row">
      <h1 class="grow">${t.timeline}</h1>
      <${Switch} label=${t.range} options=${[[24, t.day], [168, t.week], [744, t.month]]} value=${hours} choose=${setHours} />
    </div>
    ${pair.hosts.filter(host => !host.reachable).map(host => html`<p class="note warn">${t.eventsMissing(host.name)}</p>`)}
    <section class="stack">
      <h2>${t.failovers}</h2>
      ${failovers?.length === 0 && html`<${Empty}>${t.noFailovers}<//>`}
      ${failovers?.map((failover, i) => html`<${Failover} key=${failover.vm + failover.time} failover=${failover} isOpen=${i === 0} />`)}
    </section>
    <section class="stack">
      <div class="row">
        <h2 class="grow">${t.events}</h2>
        <${Check} label=${t.graveOnly} checked=${grave} onChange=${event => setGrave(event.target.checked)} />
        <input type="search" aria-label=${t.search} placeholder=${t.search} value=${sought} onInput=${event => seek(event.target.value)} />
      </div>
      <div class="card"><${Events} events=${found.slice(-shown)} /></div>
      ${found.length > shown && html`<button onClick=${() => setShown(4 * shown)}>${t.older}</button>`}
    </section>`;
}
