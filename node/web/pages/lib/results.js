// Says what a response reports, as the command line does. A test in package web fails for a field that is left out.
import { bytes, moment, seconds, zonedMoment } from './format.js';
import { t } from '../words.js';
import { results, stored, targets } from '../words/results.js';

/**
 * @typedef {{ text?: string, warnings?: string[], stays?: boolean }} Outcome What a finished job shows.
 * @typedef {{ part: string, offset: number, length: number }} LostRange
 * @typedef {{ vm: string, reason: string }} LeftGuest
 * @typedef {{ memory: boolean, quiesced: boolean, bytes: number, stored_bytes: number }} Stored A snapshot or a backup.
 */

/** @param {unknown[]} parts */
const present = parts => /** @type {string[]} */ (parts.filter(Boolean));

/** @param {unknown[]} parts */
const sentences = parts => present(parts).join(' ');

/** @param {LostRange[]} lost */
const lossesOf = lost => Array.from(Map.groupBy(lost, range => range.part), ([part, ranges]) => {
  const size = bytes(ranges.reduce((sum, range) => sum + range.length, 0));
  return ranges.length === 1 ? results.lost(size, part, ranges[0].offset) : results.lostRanges(size, part, ranges.length);
});

/**
 * warningsOf returns the warnings and losses of any response.
 * @param {{ warnings?: string[], warning?: string, lost?: LostRange[] } | null} [response]
 */
export const warningsOf = response => present([...response?.warnings ?? [], response?.warning, ...lossesOf(response?.lost ?? [])]);

/**
 * @param {{
 *   backups: number, read_bytes: number, damaged: number, healed: number, broken?: string[], read_only?: boolean, incomplete?: boolean,
 *   accepted?: string[], warnings?: string[],
 * }} check
 * @returns {Outcome & { failure?: string }}
 */
export function checkOutcome(check) {
  const broken = check.broken ?? [];
  const advice = check.incomplete ? results.incomplete : broken.length > 0 && results.broken;

  return {
    text: sentences([results.checked(check.backups), check.read_bytes > 0 && results.read(bytes(check.read_bytes)), check.read_only && results.unchanged]),
    warnings: present([
      check.damaged > 0 && results.repaired(check.damaged, check.healed), ...broken, ...(check.accepted ?? []).map(results.accepted), ...warningsOf(check),
    ]),
    failure: advice || undefined,
    stays: true,
  };
}

/** @param {Stored} one */
export const contentsOf = one => present([one.memory ? t.hasMemory : t.disksOnly, one.quiesced && targets.quiesced]).join(', ');

/** @type {(what: string, one: Stored) => string} */
const storedText = (what, one) => results.stored(`${what} (${contentsOf(one)})`, bytes(one.bytes), bytes(one.stored_bytes));

/** @param {{ backup: Stored & { id: string, place: string } }} last */
export const backupOutcome = ({ backup }) => ({ text: storedText(results.backupIn(backup.id.slice(0, 8), backup.place), backup) });

/** @param {{ result: Stored & { name: string, pause_ms: number } }} last */
export const snapshotOutcome = ({ result }) => ({
  text: sentences([storedText(results.snapshot(result.name), result), result.pause_ms > 0 && results.paused(seconds(result.pause_ms / 1000))]),
});

/** @param {{ to: string, downtime_seconds?: number, warnings?: string[] }} last */
export const migrationOutcome = ({ to, downtime_seconds: downtime, warnings }) => ({ text: t.moved(to, downtime && seconds(downtime)), warnings });

/** @param {{ trial: { made: string, seconds: number, failed?: string } }} last */
export const trialOutcome = ({ trial }) => ({ text: results.works(moment(trial.made), seconds(trial.seconds)), failure: trial.failed, stays: true });

/**
 * restoreEffect says beforehand what a restore does to an existing guest.
 * @param {{ run: boolean, template?: boolean }} guest
 * @param {boolean} withMemory
 * @param {boolean} [starts] Whether the user has asked to start a stopped guest.
 */
export function restoreEffect(guest, withMemory, starts) {
  if (withMemory && !guest.template) return stored.resumes;
  if (guest.run) return stored.reboots;
  return starts && !guest.template ? stored.boots : stored.staysStopped;
}

/**
 * @param {{ resumed?: boolean, kept?: string }} last
 * @param {{ name: string, run: boolean }} [guest] As it is after the restore.
 */
export function restoreOutcome({ resumed, kept }, guest) {
  const ifNotResumed = guest?.run ? results.boots : results.isStopped;
  const describe = resumed ? results.resumed : ifNotResumed;
  return { text: sentences([guest && describe(guest.name), kept && t.keptAs(kept)]), stays: true };
}

/** @param {{ next_runs?: string[], was_off?: boolean }} plan */
export const planOutcome = plan => ({
  text: sentences([plan.next_runs?.length && results.nextRuns(plan.next_runs.map(zonedMoment)), plan.was_off && results.wasOff]),
  warnings: warningsOf(/** @type {object} */ (plan)),
  stays: Boolean(plan.next_runs),
});

/** @param {{ left?: { node: string, path?: string, what: string }[], warnings?: string[] }} removal */
export const removalOutcome = removal => ({
  warnings: [...warningsOf(removal), ...(removal.left ?? []).map(({ node, path, what }) => results.left(present([what, t.on(node), path]).join(', ')))],
});

/**
 * @param {{
 *   node: string, on: boolean, moved?: string[], stay?: LeftGuest[], stopped?: LeftGuest[], moved_states?: Record<string, string>,
 *   rebooted?: string[], away?: string[], warnings?: string[],
 * }} report
 * @param {boolean} wantedOn
 */
export function maintenanceOutcome(report, wantedOn) {
  const stay = (report.stay ?? []).map(({ vm, reason }) => t.stays(vm, report.node, reason));

  return {
    text: sentences([report.moved?.length && t.drained(report.moved.join(', ')), report.away?.length && results.away(report.away.join(', '))]),
    warnings: [
      ...warningsOf(report),
      ...(report.rebooted ?? []).map(results.rebooted),
      ...Object.entries(report.moved_states ?? {}).map(([name, state]) => results.notRunning(name, state)),
      ...(report.stopped ?? []).map(({ vm, reason }) => results.staysStopped(vm, reason)),
    ],
    failure: sentences([
      wantedOn && !report.on && results.turnedOff(report.node), report.on && stay.length > 0 && results.staysInMaintenance(report.node), ...stay,
    ]) || undefined,
    stays: Boolean(report.away?.length),
  };
}

/**
 * protectionOfTarget lists what keeps a target's backups safe, or fails to.
 * @param {{ lock_seconds?: number, locked_until?: string, limit_bytes?: number, sealed: boolean, earlier_key?: boolean }} target
 */
export const protectionOfTarget = target => present([
  target.lock_seconds && targets.lock((target.lock_seconds / 86400).toLocaleString(t.language)),
  target.lock_seconds && target.locked_until && targets.lockedUntil(moment(target.locked_until)),
  target.limit_bytes && targets.limit(bytes(target.limit_bytes)),
  !target.sealed && targets.notEncrypted,
  target.earlier_key && targets.earlierKey,
]);

/**
 * verification says whether the newest backup has passed a restore test.
 * @param {{ time: string, tried?: { made: string, time: string, failed?: string } | null }} backup
 */
export function verification({ time, tried }) {
  if (!tried) return { tone: 'idle', text: t.neverVerified };
  if (tried.failed) return { tone: 'bad', text: t.testFailed(tried.failed) };
  if (Date.parse(tried.made) !== Date.parse(time)) return { tone: 'idle', text: t.verifiedOlder(moment(tried.made)) };
  return { tone: 'good', text: t.verified(moment(tried.time)) };
}
