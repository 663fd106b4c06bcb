// All text that the console displays. A translation changes only this file; messages from the agent stay in English.
const count = (n, one, many) => `${n} ${n === 1 ? one : many}`;

export const t = {
  language: 'en-GB',

  // All pages
  pages: 'Pages', pair: 'Pair', cluster: 'Cluster', timeline: 'Timeline', newGuest: 'New guest', access: 'Access',
  logIn: 'Log in', logOut: 'Log out', lightOrDark: 'Toggle dark mode', name: 'Name', password: 'Password',
  noPassword: 'No password? Run this on the host to get a one-time login link:',
  cancel: 'Cancel', close: 'Close', open: 'Open', save: 'Save', change: 'Edit', remove: 'Remove', copy: 'Copy', copied: 'Copied',
  jobs: 'Your jobs', done: 'Done.', cancelled: 'Cancelled. Steps that had already finished were not undone.',
  brokenOff: 'The host stopped reporting progress. Check the timeline for the result.',
  noAnswer: 'The host is not responding.', refused: status => `The request failed with HTTP status ${status}.`,
  administratorsOnly: 'This page requires the admin role', cannotUndo: 'This cannot be undone.',
  removeNamed: name => `Remove ${name}`, on: node => `on ${node}`,
  shortcuts: 'Keyboard shortcuts', findGuest: 'Go to a guest',
  keys: { p: 'Overview', t: 'Timeline', n: 'New guest', a: 'Users and tokens', '/': 'Go to a guest', 'Ctrl+]': 'Leave the screen or serial console', '?': 'This list' },

  // Overall status
  asking: 'Loading…', allWell: 'Healthy', needsAttention: 'Needs attention', nothingProtected: 'Nothing is protected', noContact: 'Disconnected',
  guestsDown: (names, sure) => names.length === 1 ? `${names[0]} ${sure ? 'is' : 'may be'} down` : `${names.length} guests ${sure ? 'are' : 'may be'} down`,
  alarmsUntold: node => `Alarms of ${node} are unavailable`,
  stale: (node, time) => `${node} has not responded since ${time}. This page shows the state at that time.`,
  tryOther: node => `Open the console of ${node}`,
  alarms: 'Alarms', since: (node, time) => `on ${node} since ${time}`,
  lastFailover: (node, guest, time) => `${guest} failed over to ${node} on ${time}`,

  // Diagram of the hosts
  up: 'up', silent: 'unreachable', silentFor: time => `unreachable for ${time}`, shutDown: 'shut down', maintenance: 'in maintenance',
  servesPage: 'serves this page', wouldNotFit: 'too small for all guests', linkUp: 'leases', linkDown: 'no link',
  pathsUp: (up, all) => `${up} of ${all} paths up`,
  hostFaults: { 'uplink-lost': 'uplink lost', 'disk-failed': 'disk failed', 'pool-unavailable': 'pool unavailable', 'shared-storage-lost': 'shared storage lost' },
  size: (cpus, memory) => `${count(cpus, 'CPU', 'CPUs')} · ${memory}`,
  witnessNamed: name => `Witness ${name}`,
  modes: { none: 'No tiebreaker', fence: 'Tiebreaker: fencing device', bias: 'Tiebreaker: host' },
  states: { running: 'running', paused: 'paused', stopped: 'stopped', frozen: 'frozen', unknown: 'unknown' },
  replicaOf: name => `Replica of ${name}`, replicaOn: (node, state) => `Replica on ${node}: ${state}`,
  replicasHere: names => `Replicas of ${names.join(', ')}`, etcdMember: 'etcd member',
  replicaStates: { none: 'not in sync', connecting: 'not connected', outdated: 'outdated', synced: 'in sync' },
  notProtected: 'not protected', ownerSilent: 'owner unreachable', catchingUp: 'resyncing', readyToResume: 'ready to resume', readyToBoot: 'ready to boot', memoryFollows: 'post-copy in progress',
  behind: (age, size) => `${size} · ${age} ago`, diskWrites: 'disk writes', noGuests: 'There are no guests yet.',

  // Failure simulation
  whatIf: 'What if?', whatIfOf: name => `What if? Simulate a failure of ${name}`,
  failures: { power: 'Power', uplink: 'Uplink', disk: 'Disk', link: 'Replication link' },
  ifLost: {
    power: name => `If ${name} lost power:`, uplink: name => `If ${name} lost its uplink:`,
    disk: name => `If the disks of ${name} failed:`, link: name => `If the replication link of ${name} failed:`,
  },
  onlyAsked: 'This is only a simulation.',
  outcome: (down, all) => !all ? 'no guest is running.' : down ? `${down} of ${count(all, 'guest', 'guests')} would be down.` : 'every guest would run.',
  because: reason => `Reason: ${reason}.`,
  fates: {
    'goes-on': guest => `${guest} keeps running.`,
    migrates: (guest, node) => `${guest} migrates to ${node}.`,
    unreachable: guest => `${guest} keeps running, but is unreachable.`,
    isolated: guest => `The tiebreaker decides where ${guest} runs.`,
    pauses: guest => `${guest} pauses.`,
    halts: guest => `${guest} halts.`,
    resumes: (guest, node, time) => `${guest} resumes on ${node}${time ? ` after about ${time}` : ''}.`,
    boots: (guest, node, time) => `${guest} boots on ${node}${time ? ` after about ${time}` : ''}.`,
    'stays-down': guest => `${guest} stays down.`,
  },

  // Graphs
  load: 'Load', range: 'Time range', live: 'Live', hour: 'Hour', day: 'Day', week: 'Week', month: 'Month',
  cpu: 'CPU', memory: 'Memory', disk: 'Disk', disks: 'Disks', network: 'Network', sending: 'Network out',
  memoryOnHost: 'Host memory used', memoryInside: 'Memory used in the guest', checkpointAge: 'Checkpoint age',
  read: 'read', written: 'written', received: 'in', sent: 'out', noFigures: 'No data yet',
  highest: (title, value) => `${title}: peak of ${value}`,

  // Guest page
  noSuchGuest: name => `No guest is named ${name}`, backToPair: 'Back to the overview', stateOn: (state, node) => `${state} on ${node}`,
  tabs: { screen: 'Screen', serial: 'Serial', graphs: 'Graphs', settings: 'Settings', snapshots: 'Snapshots', backups: 'Backups', events: 'Events' },
  verbs: { start: 'Start', stop: 'Shut down', kill: 'Force off', reset: 'Reset', pause: 'Pause', unpause: 'Resume' },
  acts: {
    start: name => `Start ${name}`, stop: name => `Shut down ${name}`, kill: name => `Force off ${name}`,
    reset: name => `Reset ${name}`, pause: name => `Pause ${name}`, unpause: name => `Resume ${name}`,
  },
  actWarnings: {
    stop: 'The guest receives a power button event, and stays off until you start it.',
    kill: 'The guest loses power immediately. Data that it has not written to disk is lost.',
    reset: 'The guest reboots immediately. Data that it has not written to disk is lost.',
  },
  onlyIfOff: (off, here) => `Only if host ${off} is powered off, run this on ${here}:`,
  removeGuestText: 'The guest, its disks and its replica are removed. This cannot be undone.', typeName: 'Type the name of the guest to confirm',
  move: 'Migrate', moveTo: node => `Migrate to ${node}`, moveGuest: (name, node) => `Migrate ${name} to ${node}`,
  moveAnywhere: name => `Migrate ${name}`, destination: 'Destination', bestHost: 'The best host',
  destinationHint: 'A protected guest is unprotected while it is copied to a host that does not have its replica.',
  moveText: 'A running guest keeps running while it is copied, and pauses briefly for the switchover. Keep this page open until the migration has finished.',
  moved: (node, pause) => `Migrated to ${node}.${pause ? ` The downtime was ${pause}.` : ''}`, left: time => `, about ${time} left`,
  phases: {
    'pre-migration': 'Checking', reservation: 'Reserving resources', 'pre-copy': 'Pre-copy', 'stop-and-copy': 'Copying the remaining state',
    commitment: 'Switching over', activation: 'Resuming on the destination', 'post-copy': 'Post-copy', done: 'Done.',
    taking: 'Capturing memory', storing: 'Storing', restoring: 'Restoring disks', starting: 'Starting the guest', verifying: 'Verifying',
    copying: 'Copying', pruning: 'Pruning', reading: 'Reading', unpacking: 'Unpacking',
  },
  protection: 'Protection', level: 'Level', replica: 'Replica', why: 'Reason', wouldLose: 'At risk', workOf: time => `the last ${time} of work`, checkpointPause: 'Last pause',
  levels: {
    resume: { name: 'Resume', text: 'If its host fails, the guest resumes from its latest checkpoint on the host of its replica.' },
    ft: { name: 'Fault tolerance', text: 'Like Resume, but network output is buffered until the replica has the checkpoint, so clients never see a rollback.' },
    restart: { name: 'Restart', text: 'If its host fails, the guest boots on the host of its replica with everything it wrote to disk.' },
    none: { name: 'None', text: 'If its host fails, the guest is down until that host returns.' },
  },
  machine: 'Hardware', cpus: 'CPUs', addresses: 'Addresses', home: 'Home node',
  inPools: (pool, replicaPool, shared) => [pool && `${shared ? 'shared pool' : 'pool'} ${pool}`, replicaPool && `replica in ${replicaPool}`].filter(Boolean).join(', '),
  cd: 'CD', cdImage: 'CD image', emptyDrive: 'The drive is empty', insert: 'Insert', eject: 'Eject', insertCD: 'Insert a CD', ejectCD: 'Eject the CD',
  fileOn: node => `The absolute path of a file on ${node}.`,

  // Screen and serial console
  connected: 'connected', connecting: 'connecting…', notRunning: 'the guest is not known to be running', leaveGlass: 'Ctrl+] releases the keyboard.',
  screenOf: name => `Screen of ${name}`, fullScreen: 'Full screen', screenGone: 'The screen disconnected before the whole text was typed.',
  ctrlAltDel: 'Ctrl-Alt-Del', ctrlAltDelText: 'A Linux guest reboots when it receives these keys.', send: 'Send',
  pasteAsKeys: 'Paste as keys', text: 'Text', typeIt: 'Type', pasteHint: 'The text is typed with a US keyboard layout.',
  noKeyFor: character => `Nothing was typed: a US keyboard has no key for “${character}”.`,

  // Snapshots
  snapshots: 'Snapshots', noSnapshots: 'No snapshots yet. A snapshot saves the state of the guest so that you can restore it later.',
  takeSnapshot: 'Take a snapshot', take: 'Take', description: 'Description', snapshotNameHint: 'Default: the current time.', withMemory: 'Include memory, so that a restore resumes the guest',
  restore: 'Restore', restoreNamed: name => `Restore ${name}`, restoreText: 'The guest is reverted to this snapshot.', keepCurrent: 'Save the current state as a snapshot first',
  keptAs: name => `The previous state is saved as snapshot ${name}.`, hasMemory: 'with memory', disksOnly: 'disks only', guestIsHere: 'Current state',

  // New guest
  system: 'Operating system', systems: { linux: 'Linux', windows: 'Windows' }, sizeHint: 'For example, 512M or 4G.',
  diskImage: 'Disk image', imageHint: node => `An uploaded image, a path on ${node} or an HTTPS URL. Leave empty for a blank disk.`, diskSize: 'Disk size', diskSizeHint: 'Default: the size of the image.',
  cdHint: 'An installer ISO, if the disk is blank.', bridge: 'Bridge', networks: { bridge: 'Bridged', user: 'User-mode NAT', none: 'None' },
  more: 'Cloud-init and direct kernel boot', firstUser: 'User', firstUserHint: 'Created by cloud-init, if the image includes it.', sshKey: 'SSH public key',
  kernel: 'Kernel', initrd: 'Initrd', kernelLine: 'Kernel command line',
  sameAsCommand: 'Equivalent command', withScreen: 'Add a VNC display', startAtOnce: 'Start after creation',
  createOn: node => `Create on ${node}`, createNamed: name => `Create ${name}`, fetching: 'Downloading the image',

  // Settings of a guest
  general: 'General', add: 'Add', none: 'None.', yes: 'yes', settingsOf: (group, name) => `${group} of ${name}`,
  rename: 'Rename', renameNamed: name => `Rename ${name}`, labels: 'Labels', labelsHint: 'Write one KEY=VALUE on each line.',
  template: 'Template', isTemplate: 'Template: can be cloned, but not started',
  clone: 'Clone', cloneNamed: name => `Clone ${name}`, cloneText: 'The clone gets copies of the disks, its own identity, and no host devices.', cloneGatewayHint: 'Default: that of the original.',
  cpuAndMemory: 'CPUs and memory', maxCPUs: 'Maximum CPUs', maxMemory: 'Maximum memory', maxHint: 'Allows changes while the guest runs.', display: 'Display',
  interval: 'Checkpoint interval (s)', failback: 'Failback', priority: 'Start priority', autostart: 'Start with the host',
  limits: 'Limits', cpuLimit: 'Host CPUs', cpuWeight: 'CPU weight', memoryLimit: 'Host memory', ioRead: 'Disk reads per second', ioWrite: 'Disk writes per second',
  netRate: 'Network per second', rateHint: 'Bytes, such as 50M. Empty means no limit.',
  addDisk: 'Add a disk', addDrive: 'Add a CD drive', blankDiskHint: 'Leave empty for a blank disk.', deleteData: 'Also delete its data',
  resize: 'Resize', resizeNamed: name => `Resize ${name}`, resizeHint: 'A size such as 40G, or an increase such as +10G. A disk cannot shrink.',
  moveDisk: 'Move', moveNamed: name => `Move ${name} to another pool`, moveReplica: 'Move its replica instead',
  nics: 'NICs', addNIC: 'Add a NIC', nicKinds: { bridge: 'Bridged', network: 'Guest-only network', user: 'User-mode NAT' }, bridgeOrNetwork: 'Name of the bridge or network',
  connection: 'Connection', vlan: 'VLAN', mac: 'MAC address', macHint: 'Leave empty to generate one.',
  ipAddress: 'IP address', ipHint: 'Such as 192.168.1.50/24, set by cloud-init. Default: DHCP.', gateway: 'Gateway', dns: 'DNS servers',
  device: 'Device', attachDevice: 'Attach a device', isRequired: 'Required: never start on a host that lacks it', required: 'required', attached: 'attached', missing: 'missing',
  noFreeDevice: 'No device is free. Add one on the Hosts page.',

  // Hosts, pools, devices and images
  hosts: 'Hosts', host: 'Host', allHosts: 'All hosts', state: 'State', guest: 'Guest', guests: 'Guests', certificate: 'Certificate',
  startMaintenance: 'Start maintenance', drainNamed: node => `Put ${node} into maintenance`, drainText: 'Its guests migrate to other hosts. A protected guest with a PCI card reboots there.',
  endMaintenance: 'End maintenance', returnNamed: node => `Return ${node} to service`, returnText: 'The host accepts guests again.',
  drained: names => `Migrated: ${names}.`, stays: (guest, node, reason) => `${guest} stays on ${node}: ${reason}.`,
  pool: 'Pool', pools: 'Storage pools', addPool: 'Add a pool', location: 'Location', poolHint: 'dir:PATH, lvmthin:VG/POOL or rbd:POOL', defaultPool: 'default pool', sharedPool: 'shared',
  isDefaultPool: 'Default for new disks', isSharedPool: 'Shared: all hosts use one copy of each disk',
  available: 'available', unavailable: 'unavailable', free: size => `${size} free`, partOf: (part, all) => `${part} of ${all}`,
  devices: 'Devices', addDevice: 'Add a device', noDevices: 'No devices yet. A guest can use a serial port, a USB device or a PCI card of its host.',
  locationOn: node => `Location on ${node}`, deviceHint: 'Choose what is plugged in, or type serial:PATH, tcp:HOST:PORT, usb:VID:PID or pci:ADDRESS.',
  evenIfAbsent: 'Accept a device that is not plugged in', usedBy: guest => `used by ${guest}`,
  imagesOn: node => `Images on ${node}`, noImages: 'No images yet.', imageOn: node => `An uploaded image, or an absolute path on ${node}.`, removeImageText: 'Guests have their own copies, and are not affected.',
  file: 'File', upload: 'Upload', uploadImage: 'Upload an image', uploadTo: node => `Upload to ${node}`, uploadText: 'An ISO image, a disk image, an OVA or an export file. Keep this page open meanwhile.',
  importVerb: 'Import', importGuest: 'Import a guest', importOn: node => `Import a guest on ${node}`, importText: 'From vmctl, VMware, VirtualBox, Proxmox VE, libvirt or Hyper-V.',
  importHint: node => `An uploaded file, a path on ${node} or an HTTPS URL.`, importNameHint: 'Default: the name in the file.', importBridgeHint: 'For a guest of another hypervisor.',
  notImported: feature => `Not imported: ${feature}`,

  // Backups
  backups: 'Backups', backUp: 'Back up', backUpNamed: name => `Back up ${name}`, quiesce: 'Freeze the file systems through the guest agent', olderBackups: 'Show older backups',
  neverBackedUp: 'never backed up', backedUp: (age, target) => `backed up ${age} ago to ${target}`, waitingFor: targets => `A backup waits to be copied to ${targets}.`,
  neverVerified: 'never verified', verified: time => `verified on ${time}`, testFailed: reason => `restore test failed: ${reason}`,
  test: 'Verify', testNamed: name => `Verify a backup of ${name}`, testText: 'A temporary guest boots from the backup, without NICs or devices.', testConsole: 'Serial output that shows a successful boot',
  restoreBackupText: time => `The guest is reverted to its backup of ${time}.`, recreateText: time => `The guest is recreated from its backup of ${time}.`,
  restoreAs: 'Restore as a new guest', restoreAsHint: 'With a name, the original is not changed.', bootInstead: 'Restore only the disks', startAfter: 'Start the guest even if it was stopped',
  removeBackup: (name, time) => `Remove the backup of ${name} from ${time}`, evenIfLast: 'Even if it is the last good backup', orphans: 'Backups of removed guests and other sites',
  target: 'Target', targets: 'Targets', targetHint: 'Optional if there is only one.', addTarget: 'Add a target', noTargets: 'Add a backup target on the Backups page first.',
  targetsText: 'No targets yet. A target is a directory or an S3 bucket that holds encrypted backups.', targetURLHint: 'dir:/mnt/nas/vmctl, or s3: and the URL of a bucket',
  encryptionKey: 'Encryption key', keyHint: 'Leave empty for a new target.', keyShownOnce: 'Store this key somewhere other than on the hosts. It is shown only once, and the backups cannot be recovered without it.',
  bucket: 'S3 credentials', accessKey: 'Access key', secretKey: 'Secret key', region: 'Region', readOnly: 'read-only', backupCount: n => count(n, 'backup', 'backups'),
  check: 'Check', checkNamed: name => `Check ${name}`, readData: 'Read all data and verify its checksums', intact: n => `Intact backups: ${n}.`, targetDamaged: 'The target is damaged.',
  removeTargetText: 'Its schedules end. Its backups stay, and need the encryption key.',
  schedule: 'Schedule', schedules: 'Schedules', addSchedule: 'Add a schedule', scheduleBackups: 'Schedule backups', removeSchedule: 'Remove the schedule', noSchedules: 'No backups are scheduled.',
  scheduleHint: 'hourly, daily, weekly, or a time such as Mon..Fri 22:00', allOthers: 'All other guests', toTarget: (guest, target) => `${guest} to ${target}`,
  keep: { last: 'Keep last', hourly: 'Keep hourly', daily: 'Keep daily', weekly: 'Keep weekly', monthly: 'Keep monthly', yearly: 'Keep yearly' },

  // Jobs
  jobsPage: 'Jobs', inProgress: 'In progress', noJobs: 'No job is running.', cancelJob: 'Cancel the job', resyncJob: 'resync the replica', streamJob: 'stream the disks from a backup',

  // Timeline
  failovers: 'Failovers', noFailovers: 'No failovers in this period.', events: 'Events', noEvents: 'No events.',
  graveOnly: 'Warnings and alarms only', search: 'Search', older: 'Show older events', eventsMissing: node => `${node} is unreachable, so its events may be missing.`,
  tookOver: (node, guest, from) => `${guest} failed over${from ? ` from ${from}` : ''} to ${node}`,
  resumed: 'resumed', booted: 'booted', notStarted: 'not started', after: (what, time) => `${what} after ${time}`, offset: seconds => `+${seconds} s`,
  leaseRunsOut: 'Lease expiry', voting: 'Vote', starting: 'Guest start',
  votes: 'Votes', noVote: 'no vote: unreachable', ownVote: 'voted for the failover', thirdVote: 'Tiebreaker', operator: 'Operator',
  lastHeard: node => `last contact with ${node ?? 'its former host'}`,

  // Users and tokens
  users: 'Users', tokens: 'Tokens', newUser: 'New user', newToken: 'New token', changeNamed: name => `Edit ${name}`, tokenNamed: name => `Token ${name}`,
  noUsers: 'No users yet. A user logs in to any host with a password.', noTokens: 'No tokens yet. A token lets a program call the API.',
  accountExists: name => `A user or token named ${name} already exists.`,
  accountNameHint: 'Lower-case letters, digits and . _ @ -', passwordHint: 'At least 12 characters.', role: 'Role',
  endsAfter: 'Days until expiry', endsHint: 'Leave empty for no expiry.', endStays: 'Leave empty to keep the current expiry.',
  neverEnds: 'never expires', ends: time => `expires on ${time}`, ended: time => `expired on ${time}`,
  shownOnce: 'Copy the token now. It is shown only once.', removeAccountText: 'All sessions and connections of this account are closed within seconds.',
  whatRolesMay: 'Roles', apiDescription: 'OpenAPI description',
  roleNames: { look: 'viewer', operate: 'operator', administer: 'admin' },
  roles: {
    look: 'View status, graphs and events.',
    operate: 'Also control power, use screens and serial consoles, migrate guests, and take and restore snapshots.',
    administer: 'Full control of guests, CDs and users; equivalent to root on the hosts.',
  },
};
