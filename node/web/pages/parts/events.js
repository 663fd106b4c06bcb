// A list of events, newest first, grouped by day.
import { html } from '../lib/ui.js';
import { clock, day } from '../lib/format.js';
import { Empty } from './bits.js';
import { t } from '../words.js';

const toneOf = event => event.rehearsal ? 'idle' : event.kind.endsWith('-over') ? 'good' : { alarm: 'bad', warning: 'warn' }[event.severity] ?? 'idle';

export function Events({ events }) {
  if (!events.length) return html`<${Empty}>${t.noEvents}<//>`;
  const days = Map.groupBy(events.toReversed(), event => day(event.at));
  return [...days].map(([date, some]) => html`
    <h3 class="day">${date}</h3>
    <ol class="events">
      ${some.map(event => html`<li key=${event.node + event.sequence} class=${toneOf(event)}>
        <time datetime=${event.time}>${clock(event.at)}</time>
        <span>${event.rehearsal && `${event.rehearsal}: `}${event.message}</span>
        <small>${[event.vm, event.kind, t.on(event.node)].filter(Boolean).join(' · ')}</small>
      </li>`)}
    </ol>`);
}
