// The parts of the API's responses that several scripts read. /openapi.json describes all fields.

/**
 * @typedef {Record<string, string>} Values The fields of a form, by name.
 * @typedef {(role: 'look' | 'operate' | 'administer') => boolean} May
 * @typedef {(news: { text?: string, progress?: number, detached?: boolean, warnings?: string[] }) => void} Tell Reports the progress of a job.
 * @typedef {{ self: string, hosts: { name: string, reachable: boolean }[], status: { vms: Guest[] } }} Pair
 */

/**
 * @typedef {object} Guest
 * @property {string} name
 * @property {string} uuid
 * @property {string} state
 * @property {boolean} run
 * @property {string} owner
 * @property {{ level: string }} protection
 * @property {string[]} [addresses]
 * @property {Record<string, string>} [refusals]
 * @property {{ time?: string, age_seconds: number }} [backup]
 * @property {{ progress: number }} [filling]
 * @property {DivergedDisks[]} [kept]
 * @property {Copy} [dr]
 */

/**
 * @typedef {object} DivergedDisks
 * @property {string} node
 * @property {number} epoch
 * @property {number} bytes
 * @property {string} since
 * @property {boolean} replica_complete
 * @property {boolean} [of_replica]
 */

/**
 * @typedef {object} Copy A guest that is replicated between this site and another.
 * @property {string} vm
 * @property {string} uuid
 * @property {string} site
 * @property {boolean} here This site runs the guest, and the other one has the copy.
 * @property {string} state
 * @property {number} rpo_seconds
 * @property {string} [point]
 * @property {string} [problem]
 * @property {string} [obstacle]
 */

/** @typedef {{ id: string, time: string, bytes: number, stored_bytes: number, kept_until?: string }} Point */

export {};
