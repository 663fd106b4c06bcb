// The list of active alarms.
import { html } from '../lib/ui.js';
import { moment } from '../lib/format.js';
import { to } from '../lib/route.js';
import { t } from '../words.js';

export const Alarms = ({ alarms }) => alarms.length > 0 && html`
  <ul class="alarms" aria-label=${t.alarms}>
    ${alarms.map(alarm => html`<li>
      <span>${alarm.vm && html`<a href=${to('guests', alarm.vm)}>${alarm.vm}</a>: `}${alarm.text}</span>
      <small><code>${alarm.kind}</code> · ${t.since(alarm.node, moment(alarm.since))}</small>
    </li>`)}
  </ul>`;
