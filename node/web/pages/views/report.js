// Each guest's availability in the past, on a page that is fit to print.
import { html, useState } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { moment, seconds, sentence } from '../lib/format.js';
import { usePoll } from '../lib/poll.js';
import { availabilityText, pathsOf, queryOf, spanText, states } from '../lib/report.js';
import { Empty, Failure, Switch } from '../parts/bits.js';
import { t } from '../words.js';
import { report as words } from '../words/report.js';

/**
 * @import { Times } from '../lib/report.js'
 * @typedef {{ time: string, from: string, to: string, cause: string, lost: string, lost_seconds?: number }} Failover
 * @typedef {Times & {
 *   uuid: string, vm: string, removed?: boolean, availability: number | null, outage_count: number, failovers: Failover[],
 *   backups: number, restore_tests_passed: number, restore_tests_failed: number, slices: Times[],
 * }} GuestReport
 * @typedef {{ since: string, until: string, guests: GuestReport[], warnings?: string[] }} SiteReport
 */

const slices = 120;
const refreshEvery = 60000;
const patience = 90000;

/** @param {{ guest: GuestReport }} props */
function Bar({ guest }) {
  const paths = pathsOf(guest.slices);

  return html`<svg class="over-time" viewBox="0 0 ${slices} 1" preserveAspectRatio="none" role="img"
    aria-label=${words.barOf(guest.vm, guest.outage_count)}>
    ${states.map(state => paths[state] && html`<path class=${state} d=${paths[state]} />`)}
  </svg>`;
}

/** @param {GuestReport} guest */
const figuresOf = guest => [
  availabilityText(guest),
  ...[guest.unplanned_seconds, guest.planned_seconds, guest.unknown_seconds, guest.unprotected_seconds].map(spanText),
  guest.failovers.filter(failover => failover.cause !== 'drill').length,
  guest.backups,
  guest.restore_tests_failed ? words.failedTests(guest.restore_tests_passed, guest.restore_tests_failed) : guest.restore_tests_passed,
];

/** @param {string[]} titles */
const head = titles => html`<thead><tr>${titles.map(title => html`<th scope="col">${title}</th>`)}</tr></thead>`;

/** @param {{ report: SiteReport }} props */
function Guests({ report }) {
  const titles = [words.guest, words.title, ...Object.values(words.columns), words.failovers, words.backups, words.restoreTests];

  return html`<div class="card table" tabindex="0" role="region" aria-label=${words.title}><table>
    ${head(titles)}
    ${report.guests.map(guest => html`<tbody key=${guest.uuid} data-report=${guest.vm}>
      <tr class="named">
        <th scope="row" rowspan="2">${guest.vm}${guest.removed && html` <small>${words.removed}, ${guest.uuid.slice(0, 8)}</small>`}</th>
        ${figuresOf(guest).map((figure, i) => html`<td class="figure" data-title=${titles[i + 1]}>${figure}</td>`)}
      </tr>
      <tr class="drawn"><td colspan=${titles.length - 1}><${Bar} guest=${guest} /></td></tr>
    </tbody>`)}
    <tbody><tr class="drawn"><td /><td colspan=${titles.length - 1}>
      <div class="axis"><small>${moment(report.since)}</small><small>${moment(report.until)}</small></div>
    </td></tr></tbody>
  </table></div>`;
}

/**
 * The seconds end at the last contact with the failed host, and the guest may have run on after that.
 * @param {Failover} failover
 */
const lossText = ({ lost, lost_seconds: lostSeconds = 0 }) => lost === 'checkpoint' ? words.lostLast(seconds(lostSeconds)) : words.losses[lost] ?? lost;

/** @param {{ guests: GuestReport[] }} props */
function Failovers({ guests }) {
  const all = guests.flatMap(({ vm, failovers }) => failovers.map(failover => ({ ...failover, vm })));
  all.sort((a, b) => a.time.localeCompare(b.time));

  return all.length > 0 && html`<h2>${words.failovers}</h2>
    <div class="card table" tabindex="0" role="region" aria-label=${words.failovers}><table>
      ${head([words.time, words.guest, words.hosts, words.cause, words.lost])}
      <tbody>${all.map(failover => html`<tr class="named" data-failover=${failover.vm}>
        <th scope="row" class="figure">${moment(failover.time)}</th>
        <td data-title=${words.guest}>${failover.vm}</td>
        <td data-title=${words.hosts}>${words.fromTo(failover.from, failover.to)}</td>
        <td data-title=${words.cause}>${words.causes[failover.cause] ?? failover.cause}</td>
        <td data-title=${words.lost}>${lossText(failover)}</td>
      </tr>`)}</tbody>
    </table></div>`;
}

/** @param {{ report: SiteReport, site: string }} props */
const Sheet = ({ report, site }) => html`
  <p>${words.covers(site, moment(report.since), moment(report.until))}</p>
  ${report.warnings?.map(warning => html`<p class="note warn">${sentence(warning)}</p>`)}
  <ul class="row legend">${states.map(state => html`<li>
    <svg class="over-time" viewBox="0 0 1 1" aria-hidden="true"><path class=${state} d="M0 0h1v1h-1z" /></svg>${words.states[state]}
  </li>`)}</ul>
  ${report.guests.length > 0 ? html`<${Guests} report=${report} />` : html`<${Empty}>${words.none}<//>`}
  <small>${words.explanation}</small>
  <${Failovers} guests=${report.guests} />`;

/** @param {{ pair: { self: string, status: { cluster?: { name: string } } } }} props */
export function Report({ pair }) {
  const [period, setPeriod] = useState('month');
  const ask = (/** @type {AbortSignal} */ signal) => {
    const query = new URLSearchParams({ ...queryOf(period, new Date()), slices: String(slices) });
    return call('GET', `/v1/report?${query}`, undefined, signal);
  };
  const { value: report, error } = usePoll(ask, refreshEvery, [period], patience);

  return html`<div class="stack report">
    <div class="row">
      <h1 class="grow">${words.title}</h1>
      <${Switch} label=${t.range} options=${Object.entries(words.periods)} value=${period} choose=${setPeriod} />
      <button type="button" onClick=${() => window.print()}>${words.print}</button>
    </div>
    <${Failure} error=${error} />
    ${report && html`<${Sheet} report=${report} site=${pair.status.cluster?.name ?? pair.self} />`}
  </div>`;
}
