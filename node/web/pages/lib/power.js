// The power buttons of a guest, and what their dialogs say.
import { seconds } from './format.js';
import { t } from '../words.js';

/** @typedef {import('./health.js').Guest} Guest */

const buttons = [
  { verb: 'start', icon: 'play', kind: 'primary' },
  { verb: 'unpause', icon: 'play', kind: 'primary' },
  { verb: 'stop', icon: 'power' },
  { verb: 'reboot' },
  { verb: 'pause', icon: 'pause' },
  { verb: 'reset' },
  { verb: 'kill' },
];

/** @param {Guest} guest */
export const powerVerbs = guest => buttons.filter(({ verb }) => guest.actions?.includes(verb));

/**
 * warningOf returns the text of the dialog, which is empty for a verb that needs none.
 * @param {string} verb
 * @param {(Guest & { cautions?: Record<string, string> })[]} guests
 */
export const warningOf = (verb, guests) =>
  [effectOf(verb, guests), ...guests.map(guest => guest.cautions?.[verb]).map(text => text && `${text}.`)].filter(Boolean).join(' ');

/**
 * @param {string} verb
 * @param {Guest[]} guests
 */
function effectOf(verb, guests) {
  /** @type {Record<string, string | undefined>} */
  const warnings = t.actWarnings;
  if (verb !== 'stop' && verb !== 'reboot') return warnings[verb];

  const timeouts = guests.map(guest => guest.stop_timeout_seconds);
  const least = seconds(Math.min(...timeouts));
  const most = seconds(Math.max(...timeouts));
  return `${warnings[verb]} ${t.stopTimeoutIs(least === most ? least : t.fromTo(least, most))}`;
}
