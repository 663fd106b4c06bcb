// The periods, figures and bars of the report on availability.

/**
 * @typedef {object} Times
 * @property {number} up_seconds
 * @property {number} unprotected_seconds A part of up_seconds.
 * @property {number} planned_seconds
 * @property {number} unplanned_seconds
 * @property {number} unknown_seconds
 */

/** @typedef {'protected' | 'unprotected' | 'planned' | 'unplanned' | 'unknown'} State */

/** @type {State[]} From the bottom of a bar to its top. */
export const states = ['protected', 'unprotected', 'unknown', 'planned', 'unplanned'];

/** @type {Record<string, number>} */
const daysOf = { week: 7, month: 30, year: 365 };

/**
 * queryOf returns the parameters that select a period.
 * @param {string} period
 * @param {Date} now
 * @returns {Record<string, string>}
 */
export function queryOf(period, now) {
  if (period in daysOf) return { since: new Date(now.getTime() - daysOf[period] * 86400e3).toISOString() };

  const firstOf = (/** @type {number} */ month) => new Date(now.getFullYear(), month).toISOString();
  return { since: firstOf(now.getMonth() - 1), until: firstOf(now.getMonth()) };
}

/**
 * availabilityText rounds down, so that only a guest without any outage has 100 %.
 * @param {{ availability: number | null, unknown_seconds: number }} guest
 */
export function availabilityText({ availability, unknown_seconds: unknown }) {
  if (availability === null) return '–';
  return `${unknown > 0 ? '≥ ' : ''}${(Math.floor(availability * 1e5) / 1e3).toFixed(3)} %`;
}

/**
 * spanText formats seconds with their two largest units.
 * @param {number} seconds
 */
export function spanText(seconds) {
  const amounts = [seconds / 86400, seconds / 3600 % 24, seconds / 60 % 60, seconds % 60].map(Math.floor);
  const first = amounts.findIndex(amount => amount > 0);
  if (first < 0) return '–';

  return ['d', 'h', 'min', 's'].map((unit, i) => amounts[i] > 0 ? `${amounts[i]} ${unit}` : '').slice(first, first + 2).join(' ').trim();
}

/** @type {Record<State, number>} The least share of a column, so that a second in a day is seen. */
const leastShare = { protected: 0, unprotected: 0.08, unknown: 0.08, planned: 0.15, unplanned: 0.5 };

/**
 * pathsOf draws a column of height 1 for each slice in which the guest has existed. It returns an SVG path for each state.
 * @param {Times[]} slices
 */
export function pathsOf(slices) {
  const paths = { protected: '', unprotected: '', unknown: '', planned: '', unplanned: '' };

  slices.forEach((slice, x) => {
    const seconds = {
      protected: slice.up_seconds - slice.unprotected_seconds, unprotected: slice.unprotected_seconds, unknown: slice.unknown_seconds,
      planned: slice.planned_seconds, unplanned: slice.unplanned_seconds,
    };
    const present = states.filter(state => seconds[state] > 0);
    const total = present.reduce((sum, state) => sum + seconds[state], 0);
    const shares = present.map(state => Math.max(seconds[state] / total, leastShare[state]));
    const scale = shares.reduce((sum, share) => sum + share, 0);

    let top = 1;
    present.forEach((state, i) => {
      const height = shares[i] / scale;
      top -= height;
      paths[state] += `M${x} ${Math.abs(top).toFixed(2)}h1v${height.toFixed(2)}h-1z`;
    });
  });
  return paths;
}
