// The text of what operations have done, and of the backups' targets and schedules.

/** @type {(n: number, one: string) => string} */
const count = (n, one) => `${n} ${one}${n === 1 ? '' : 's'}`;

export const results = {
  lost: (/** @type {string} */ size, /** @type {string} */ part, /** @type {number} */ offset) =>
    `${size} of ${part} are lost from byte ${offset} on, and read as zeroes. Check the guest’s file systems.`,
  lostRanges: (/** @type {string} */ size, /** @type {string} */ part, /** @type {number} */ ranges) =>
    `${size} of ${part} are lost in ${ranges} ranges, and read as zeroes. Check the guest’s file systems.`,

  checked: (/** @type {number} */ backups) => `${count(backups, 'backup')} checked.`,
  read: (/** @type {string} */ size) => `${size} read.`,
  repaired: (/** @type {number} */ damaged, /** @type {number} */ healed) =>
    `${count(damaged, 'block')} damaged, ${healed} repaired. Examine the target’s disk or server.`,
  unchanged: 'The target is read-only, and was not changed.',
  accepted: (/** @type {string} */ loss) => `Given up: ${loss}`,
  incomplete: 'The target is incomplete. If it is still being copied, wait. If the files are lost for good, check it again with “Accept loss”.',
  broken: 'Some backups cannot be fully restored. Back the guests up again, which also repairs older backups.',

  stored: (/** @type {string} */ what, /** @type {string} */ size, /** @type {string} */ added) => `${what}: ${size}, of which ${added} are new.`,
  backupIn: (/** @type {string} */ id, /** @type {string} */ target) => `Backup ${id} in ${target}`,
  snapshot: (/** @type {string} */ name) => `Snapshot ${name}`,
  paused: (/** @type {string} */ time) => `The guest was paused for ${time}.`,
  works: (/** @type {string} */ made, /** @type {string} */ time) => `The backup of ${made} works: the guest responded after ${time}.`,

  resumed: (/** @type {string} */ name) => `${name} has resumed.`,
  boots: (/** @type {string} */ name) => `${name} boots from its restored disks.`,
  isStopped: (/** @type {string} */ name) => `${name} has its restored disks, and is stopped.`,

  nextRuns: (/** @type {string[]} */ times) => `Next runs: ${times.join(' · ')}`,
  wasOff: 'There was no such schedule any more.',
  left: (/** @type {string} */ file) => `Not deleted: ${file}`,

  rebooted: (/** @type {string} */ name) => `${name} was rebooted on its new host.`,
  notRunning: (/** @type {string} */ name, /** @type {string} */ state) => `${name} is ${state} on its new host.`,
  staysStopped: (/** @type {string} */ name, /** @type {string} */ reason) => `${name} is stopped, and stays: ${reason}.`,
  away: (/** @type {string} */ names) => `Still on other hosts: ${names}.`,
  staysInMaintenance: (/** @type {string} */ node) => `${node} is in maintenance now, but must not be switched off.`,
  turnedOff: (/** @type {string} */ node) => `The maintenance of ${node} was ended during the drain. Do not switch it off.`,
};

export const targets = {
  lock: (/** @type {string} */ days) => `object lock of ${days} days`,
  lockedUntil: (/** @type {string} */ time) => `locked until ${time}`,
  limit: (/** @type {string} */ size) => `limit of ${size}`,
  notEncrypted: 'not encrypted',
  earlierKey: 'has an earlier key',
  lockField: 'Object lock (days)',
  lockHint: 'Nobody can delete a backup for this time. The bucket must allow object lock.',
  limitField: 'Limit (GiB)',
  has: (/** @type {number} */ backups) => `The target has ${count(backups, 'backup')}.`,
  keyMayBeUnseen: 'If the target is listed now, its key has not been shown. `vmctl backup target rekey` gives it a new one.',
  acceptLoss: 'Accept loss: give up missing backups, so that the target can be pruned again',
  nextRun: (/** @type {string} */ time) => `next on ${time}`,
  ofRemoved: (/** @type {string} */ name) => `${name} (removed)`,
  choose: 'Choose one',
  zoneHint: 'Times are in the hosts’ time zone.',
  keepHint: 'With no count, all backups are kept. -1 keeps all of a period.',
  quiesced: 'file systems frozen',
  notQuiesced: 'file systems never frozen',
};

export const stored = {
  attach: 'Attach',
  attachTitle: (/** @type {string} */ what) => `Attach a disk of ${what}`,
  attachText: 'A guest gets the disk read-only, so that you can copy files from it. Detach it under Settings before that guest reboots.',
  attachTo: 'Attach to',
  attached: (/** @type {string} */ disk, /** @type {string} */ id) => `read-only, ${disk} of ${id}`,
  detach: 'Detach',
  detachNamed: (/** @type {string} */ name) => `Detach ${name}`,
  ofRemoved: 'Snapshots of removed guests',
  expires: (/** @type {string} */ time) => `expires on ${time}`,
  acceptLoss: 'Accept loss: write zeroes where no copy is intact',

  revertsHardware: 'So is its hardware: a disk that was added since is removed.',
  resumes: 'It loses its present state, and resumes from the stored memory.',
  reboots: 'It is powered off without a shutdown, and boots from the stored disks.',
  boots: 'It boots from the stored disks.',
  onlyAsNew: (/** @type {string} */ name, /** @type {string} */ reason) => `${name} itself cannot be restored: ${reason}.`,
  asNewGuest: (/** @type {string} */ time) => `A new guest is created from the backup of ${time}.`,
  staysStopped: 'It stays stopped until you start it.',
};
