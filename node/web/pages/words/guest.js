// The text of a guest's summary, and of the forms that rehearse and repair its failures.

export const summary = {
  dropsReplica: 'The replica is deleted. To protect the guest again, all of its disks must be copied anew.',
  keepsFile: 'Its file stays on the host, unless you delete its data.',
  notRemovable: 'It cannot be unplugged while the guest runs. Shut the guest down first.',
  tab: 'Summary',
  address: 'Address',
  uptime: 'Uptime',
  backup: 'Backup',
  lastBackup: 'Last backup',
  never: 'never',
  locked: 'locked',
  isLocked: 'Locked: cannot be removed or overwritten by a restore',
  latestEvents: 'Latest events',
  ago: (/** @type {string} */ time) => `${time} ago`,
};

export const boot = {
  title: 'Boot order',
  standard: 'Disks, then CDs',
  text: 'The firmware tries these devices first. A running guest gets the new order at its next start.',
  places: ['First', 'Second', 'Third'],
  unset: 'No preference',
  cdrom: 'CD drive',
};

export const drill = {
  title: 'Failover drill',
  intro: 'A drill proves that this guest survives the loss of its host. Other guests are not touched.',
  verb: 'Run a drill',
  named: (/** @type {string} */ name) => `Drill a failover of ${name}`,
  text: 'The partner takes the guest over as if its host had died, and it then migrates back. '
    + 'The guest is down for some seconds, and unprotected until its replica is in sync again.',
  abrupt: 'Abrupt: the guest loses what a power cut would cost it',
  stay: 'Leave the guest on its new host',
  resumed: (/** @type {string} */ node, /** @type {string} */ time) => `It resumed on ${node} after ${time}.`,
  booted: (/** @type {string} */ node, /** @type {string} */ time) => `It began to boot on ${node} after ${time}.`,
  last: (/** @type {string} */ time, /** @type {string} */ node, /** @type {string} */ outcome) => `Last drill: ${time}, to ${node}, ${outcome}.`,
  none: (/** @type {number} */ days) => `No drill is on record for the last ${days} days.`,
  returned: (/** @type {string} */ node) => `It is back on ${node}.`,
};

export const diverged = {
  title: 'Diverged disks',
  text: 'A host has kept these disks as it last wrote them. Export them to look for data that the guest now lacks.',
  name: (/** @type {number} */ epoch, /** @type {string} */ node) => `Epoch ${epoch} on ${node}`,
  overwritten: 'overwritten replica',
  complete: 'the replica was complete',
  incomplete: 'may hold lost writes',
  export: 'Export',
  exportTitle: 'Export the diverged disks',
  directoryHint: 'An absolute path with room for the disks, such as /mnt/nas/export.',
  directory: (/** @type {string} */ node) => `Directory on ${node}`,
  exported: (/** @type {string[]} */ files) => `Written: ${files.join(', ')}`,
  inexact: 'The images are not exact: the blocks that were not saved have newer contents, or zeroes. Check their file systems.',
  removeTitle: 'Remove the diverged disks',
  removeText: 'Writes that exist only on these disks are lost for good.',
};

export const instant = {
  title: 'Instant restore',
  option: 'Instant: start at once, and stream the disks meanwhile',
  optionAsNew: 'Instant, as a new guest: start at once, and stream the disks meanwhile',
  streaming: (/** @type {string} */ part) => `The guest already runs, and ${part} of its disks have arrived. It depends on their source until the rest has arrived.`,
  finish: 'Finish',
  finishTitle: (/** @type {string} */ name) => `Finish the restore of ${name}`,
  finishText: 'Use this if the source is damaged. The rest is read from any intact copy, and the guest keeps all that it has written.',
  acceptLoss: 'Accept loss: write zeroes where no copy is intact',
};
