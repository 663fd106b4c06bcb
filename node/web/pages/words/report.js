// The text of the report on availability.

export const report = {
  tab: 'Report',
  title: 'Availability',
  periods: { week: '7 days', month: '30 days', lastMonth: 'Last month', year: 'Year' },
  print: 'Print',
  covers: (/** @type {string} */ site, /** @type {string} */ since, /** @type {string} */ until) => `${site}, from ${since} to ${until}`,
  none: 'There was no guest in that time.',
  explanation: 'Availability is the share of the time outside planned downtime in which a guest is known to have run. '
    + 'Time that no host has observed is unknown, and lowers it. The bars enlarge short outages.',

  guest: 'Guest',
  removed: 'removed',
  states: { protected: 'Protected', unprotected: 'Unprotected', planned: 'Planned downtime', unplanned: 'Unplanned downtime', unknown: 'Unknown' },
  columns: { unplanned: 'Unplanned', planned: 'Planned', unknown: 'Unknown', unprotected: 'Unprotected' },
  backups: 'Backups',
  restoreTests: 'Restore tests',
  failedTests: (/** @type {number} */ passed, /** @type {number} */ failed) => `${passed} passed, ${failed} failed`,
  barOf: (/** @type {string} */ name, /** @type {number} */ outages) => `${name} over time. Outages: ${outages}`,

  failovers: 'Failovers',
  time: 'Time',
  hosts: 'Hosts',
  cause: 'Cause',
  lost: 'Lost',
  fromTo: (/** @type {string} */ from, /** @type {string} */ to) => `${from} to ${to}`,
  /** @type {Record<string, string>} */
  causes: { failure: 'Failure', manual: 'Promoted by hand', drill: 'Drill' },
  /** @type {Record<string, string>} */
  losses: {
    nothing: 'Nothing', memory: 'Its memory, but no flushed write',
    writes: 'Its memory, and perhaps writes', unknown: 'Unknown',
  },
  lostLast: (/** @type {string} */ time) => `At least its last ${time}`,
};
