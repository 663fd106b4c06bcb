// The head of the overview: the site's health, its incidents and its other alarms.
import { html } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { isFailure } from '../lib/failover-card.js';
import { useFailovers } from '../lib/failovers.js';
import { moment, sentence } from '../lib/format.js';
import { verdictOf } from '../lib/health.js';
import { usePoll } from '../lib/poll.js';
import { to } from '../lib/route.js';
import { Alarms } from './alarms.js';
import { Icon } from './icon.js';
import { Incident } from './incident.js';
import { t } from '../words.js';

/**
 * @typedef {object} Site
 * @property {import('../lib/health.js').Status & { incidents?: import('./incident.js').Facts[] }} status
 * @property {{ incident?: string }[]} alarms
 * @property {Error} [error]
 */

const fewAlarms = 4;

function Upgrade() {
  /** @param {AbortSignal} signal */
  const ask = signal => call('GET', '/v1/upgrade', undefined, signal);
  const state = usePoll(ask, 10000, []).value?.state;
  return ['running', 'paused', 'halted'].includes(state) && html`<p><a href=${to('hosts', 'upgrade')}>${t.upgradeUnderWay(state)}</a></p>`;
}

/** @param {{ pair: Site }} props */
export function Verdict({ pair }) {
  const { status, alarms } = pair;
  const { tone, text } = verdictOf(pair);
  const last = useFailovers(pair, 24)?.find(isFailure);
  if (pair.error) return html`<h1 class="unseen">${text}</h1>`;

  const beginsWithName = status.vms.some(guest => status.summary.startsWith(guest.name)); // which keeps its case
  const others = alarms.filter(alarm => !alarm.incident);
  const folded = others.slice(fewAlarms);

  return html`<section class="verdict ${tone}">
    <${Icon} name=${tone} />
    <div class="stack tight">
      <h1>${text}</h1>
      <p>${beginsWithName ? status.summary : sentence(status.summary)}</p>
      <${Upgrade} />
      ${last && html`<p><a href=${to('timeline')}>${t.lastFailover(last.to, last.vm, moment(last.time))}</a></p>`}
      ${status.incidents?.map(incident => html`
        <${Incident} key=${incident.id} incident=${incident} guests=${status.vms} alarms=${alarms.filter(alarm => alarm.incident === incident.id)} />`)}
      <${Alarms} alarms=${others.slice(0, fewAlarms)} />
      ${folded.length > 0 && html`<details><summary>${t.moreAlarms(folded.length)}</summary><${Alarms} alarms=${folded} /></details>`}
    </div>
  </section>`;
}
