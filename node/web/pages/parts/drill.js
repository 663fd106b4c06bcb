// The rehearsal of one guest's failover.
import { html } from '../lib/ui.js';
import { ifSame } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { cardOf, lastDrillOf } from '../lib/failover-card.js';
import { useFailovers } from '../lib/failovers.js';
import { moment, seconds, sentence } from '../lib/format.js';
import { carryOut } from '../lib/jobs.js';
import { isProtected } from '../lib/pair.js';
import { Check } from './bits.js';
import { Card, operate } from './operate.js';
import { drill } from '../words/guest.js';

/**
 * @import { Guest, May, Pair, Values } from '../lib/types.js'
 * @typedef {{ drill: { from: string, to: string, booted: boolean, downtime_seconds: number } }} Progress
 */

/** @param {Progress} progress */
function outcomeOf({ drill: result }) {
  const describe = result.booted ? drill.booted : drill.resumed;
  return describe(result.to, seconds(result.downtime_seconds));
}

/** @param {Values} values */
const optionsOf = ({ abrupt, stay }) => ({ abrupt: Boolean(abrupt), stay: Boolean(stay) });

/** @param {Guest} guest */
const runDrill = guest => operate({
  title: drill.named(guest.name),
  text: drill.text,
  verb: drill.verb,
  fields: html`
    <${Check} label=${drill.abrupt} name="abrupt" required=${guest.protection.level === 'restart'} />
    <${Check} label=${drill.stay} name="stay" />`,
  command: values => commandLine('ha drill', [guest.name], optionsOf(values)),
  work: async (values, tell) => {
    const report = (/** @type {Progress} */ progress) => tell({ detached: true, text: outcomeOf(progress) });
    const last = await carryOut(`/drills/${encodeURIComponent(guest.uuid)}`, optionsOf(values), undefined, report, ifSame(guest));

    const wayBack = values.stay ? '' : ` ${drill.returned(last.drill.from)}`;
    return { text: outcomeOf(last) + wayBack, stays: true };
  },
});

const historyDays = 90;

/** @param {{ guest: Guest, pair: Pair }} props */
function LastDrill({ guest, pair }) {
  const failovers = useFailovers(pair, historyDays * 24, 60000);
  if (!failovers) return null;

  const last = lastDrillOf(guest, failovers);
  return html`<p>${last ? drill.last(moment(last.time), last.to, cardOf(last).outcome) : drill.none(historyDays)}</p>`;
}

/** @param {{ guest: Guest, pair: Pair, may: May }} props */
export const Drill = ({ guest, pair, may }) => may('administer') && isProtected(guest) && guest.state === 'running' && html`
  <${Card} title=${drill.title} actions=${[!guest.refusals?.migrate && [drill.verb, () => runDrill(guest)]]}>
    <p class="quiet">${drill.intro} ${guest.refusals?.migrate && sentence(guest.refusals.migrate)}</p>
    <${LastDrill} ...${{ guest, pair }} />
  <//>`;
