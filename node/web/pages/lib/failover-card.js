// The words and figures on the card of a failover.
import { seconds } from './format.js';
import { isEventOf } from './identity.js';
import { t } from '../words.js';

/**
 * @typedef {object} Failover
 * @property {string} vm
 * @property {string} [from]
 * @property {string} to
 * @property {string} cause
 * @property {string} reason
 * @property {keyof typeof t.outcomes} outcome
 * @property {string} [last_contact]
 * @property {string} claimed
 * @property {string} time
 * @property {string} [running]
 * @property {{ time: string, severity: string, message: string, detail?: Record<string, string> }[]} steps
 */

/** @type {Record<string, string | undefined>} */
const rehearsals = t.rehearsals;

/** @param {Failover} failover */
export const isRehearsal = failover => failover.cause in rehearsals;

/**
 * isFailure is false for a rehearsal, and for the takeover of a stopped guest, which a command such as a start asks for.
 * @param {Failover} failover
 */
export const isFailure = failover => !isRehearsal(failover) && failover.outcome !== 'stopped';

/**
 * @param {{ uuid: string, name: string, created?: string }} guest
 * @param {Failover[]} failovers The newest is first.
 */
export const lastDrillOf = (guest, failovers) => failovers.find(({ cause, vm, time, steps }) =>
  cause === 'drill' && isEventOf(guest, { vm, at: Date.parse(time), detail: steps?.find(step => step.detail?.uuid)?.detail }));

/** How long after a rehearsal's end the former host may still report its effects, in ms. */
const rehearsalMargin = 5000;

/**
 * rehearsalOf returns the name of the drill or self-test that explains an event, if there is one.
 * @param {{ vm?: string, at: number }} event
 * @param {Failover[]} failovers
 */
export function rehearsalOf(event, failovers) {
  const found = failovers.find(failover => isRehearsal(failover) && failover.vm === event.vm
    && event.at >= Date.parse(failover.last_contact ?? failover.claimed) && event.at <= Date.parse(failover.running ?? failover.time) + rehearsalMargin);
  return found && rehearsals[found.cause];
}

/**
 * @param {string} from
 * @param {string} to
 */
export const secondsBetween = (from, to) => Math.max(0, Date.parse(to) - Date.parse(from)) / 1000;

/** @param {Failover} failover */
export function cardOf(failover) {
  const { cause, last_contact: lastContact, claimed, time, running } = failover;
  const card = {
    title: (failover.outcome === 'stopped' ? t.tookOverStopped : t.tookOver)(failover.to, failover.vm, failover.from),
    outcome: t.outcomes[failover.outcome],
    formerOwner: cause === 'manual' ? t.confirmedOff : t.noVote,
    decider: cause === 'manual' ? t.operator : t.thirdVote,
    beginning: t.lastHeard(failover.from),
    /** @type {[string, number][]} */
    phases: [],
  };

  if (isRehearsal(failover)) {
    card.title = `${rehearsals[cause]}: ${card.title}`;
    card.formerOwner = t.cutOffOnPurpose;
    card.beginning = t.lastRenewal(failover.from);
  }

  if (lastContact && running) {
    card.outcome = t.after(card.outcome, seconds(secondsBetween(lastContact, running)));
    card.phases = [
      [t.leaseRunsOut, secondsBetween(lastContact, claimed)],
      [t.voting, secondsBetween(claimed, time)],
      [t.starting, secondsBetween(time, running)],
    ];
  }
  return card;
}
