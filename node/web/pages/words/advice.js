// What to do about a refusal, by its cause.

/** @type {Record<string, string | undefined>} */
export const advice = {
  'running': 'Shut the guest down first.',
  'locked': 'If you mean this guest, an admin must first unlock it under Settings, General.',
  'template': 'Clone it, or make it an ordinary guest under Settings, General.',
  'name-taken': 'Choose another name, or remove that one first.',
  'no-image': 'The page Hosts lists the images, and uploads new ones.',
  'no-target': 'An admin can add one on the page Backups.',
  'pool-in-use': 'Move those disks to another pool, under the Settings of each guest.',
  'device-in-use': 'First remove the device from that guest, under its Settings.',
  'in-maintenance': 'End its maintenance on the page Hosts, or use another host.',
};
