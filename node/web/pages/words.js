// Every word of the pages. To translate them, change this file alone; what the agent says stays English.
const count = (n, one, many) => `${n} ${n === 1 ? one : many}`;

export const t = {
  language: 'en-GB',

  // Everywhere
  pages: 'Pages', pair: 'Pair', timeline: 'Timeline', newGuest: 'New guest', access: 'Access',
  logIn: 'Log in', logOut: 'Log out', lightOrDark: 'Light or dark', name: 'Name', password: 'Password',
  noPassword: 'No password? On the host, this prints a link that logs in once:',
  cancel: 'Cancel', close: 'Close', open: 'Open', save: 'Save', change: 'Change', remove: 'Remove', copy: 'Copy', copied: 'Copied',
  jobs: 'Work under way', done: 'Done.', cancelled: 'Cancelled. What was done by then stays done.',
  brokenOff: 'The host stopped telling how far it is. The timeline says what came of it.',
  noAnswer: 'The host does not answer.', refused: status => `The host refuses, with status ${status}.`,
  administratorsOnly: 'This page needs the role administer', cannotUndo: 'This cannot be undone.',
  removeNamed: name => `Remove ${name}`, on: node => `on ${node}`,
  shortcuts: 'Keys', findGuest: 'Go to a guest',
  keys: { p: 'The pair', t: 'The timeline', n: 'A new guest', a: 'Users and tokens', '/': 'Go to a guest', 'Ctrl+]': 'Leave a screen or serial line', '?': 'This list' },

  // The verdict
  asking: 'Asking…', allWell: 'All is well', needsAttention: 'Needs attention', nothingProtected: 'Nothing is protected', noContact: 'No contact',
  guestsDown: (names, sure) => names.length === 1 ? `${names[0]} ${sure ? 'is' : 'may be'} down` : `${names.length} guests ${sure ? 'are' : 'may be'} down`,
  alarmsUntold: node => `${node} does not tell its alarms`,
  stale: (node, time) => `${node} has not answered since ${time}. What you see is as old as that.`,
  tryOther: node => `Open the console of ${node}`,
  alarms: 'Alarms', since: (node, time) => `on ${node} since ${time}`,
  lastFailover: (node, guest, time) => `${node} took ${guest} over on ${time}`,

  // The picture
  up: 'up', silent: 'silent', silentFor: time => `silent for ${time}`, shutDown: 'shut down', maintenance: 'in maintenance',
  servesPage: 'serves this page', wouldNotFit: 'too small for all guests', linkUp: 'leases', linkDown: 'no link',
  size: (cpus, memory) => `${count(cpus, 'CPU', 'CPUs')} · ${memory}`,
  witnessNamed: name => `Witness ${name}`,
  modes: { none: 'No third vote', fence: 'Third vote: a fencing device', bias: 'Third vote: host' },
  states: { running: 'running', paused: 'paused', stopped: 'stopped', frozen: 'frozen', unknown: 'unknown' },
  replicaOf: name => `Replica of ${name}`,
  replicaStates: { none: 'not in sync', connecting: 'not connected', outdated: 'outdated', synced: 'in sync' },
  notProtected: 'not protected', ownerSilent: 'no word from its host', catchingUp: 'catching up', readyToResume: 'ready to resume', readyToBoot: 'ready to boot', memoryFollows: 'memory follows the guest',
  behind: (age, size) => `${size} · ${age} ago`, diskWrites: 'disk writes', noGuests: 'There are no guests yet.',

  // What if
  whatIf: 'What if?', whatIfOf: name => `What if? The plug of ${name} is pulled`,
  ifLost: name => `If ${name} lost its power:`, onlyAsked: 'Nothing is switched off.',
  outcome: (down, all) => !all ? 'no guest runs.' : down ? `${down} of ${count(all, 'guest', 'guests')} would be down.` : 'every guest would run.',
  because: reason => `Why: ${reason}.`,
  fates: {
    'goes-on': guest => `${guest} goes on.`,
    halts: guest => `${guest} halts.`,
    resumes: (guest, node, time) => `${guest} resumes on ${node} after about ${time}.`,
    boots: (guest, node, time) => `${guest} boots on ${node} after about ${time}.`,
    'stays-down': guest => `${guest} stays down.`,
  },

  // Graphs
  load: 'Load', range: 'Time shown', live: 'Live', hour: 'Hour', day: 'Day', week: 'Week', month: 'Month',
  cpu: 'CPU', memory: 'Memory', disk: 'Disk', disks: 'Disks', network: 'Network', sending: 'Sent',
  memoryOnHost: 'Memory on the host', memoryInside: 'Memory used in the guest', checkpointAge: 'Age of the checkpoint',
  read: 'read', written: 'written', received: 'in', sent: 'out', noFigures: 'No figures yet',
  highest: (title, value) => `${title}: ${value} at most`,

  // A guest
  noSuchGuest: name => `No guest is named ${name}`, backToPair: 'Back to the pair', stateOn: (state, node) => `${state} on ${node}`,
  tabs: { screen: 'Screen', serial: 'Serial line', graphs: 'Graphs', snapshots: 'Snapshots', events: 'Events' },
  verbs: { start: 'Start', stop: 'Shut down', kill: 'Switch off', reset: 'Reset', pause: 'Pause', unpause: 'Continue' },
  acts: {
    start: name => `Start ${name}`, stop: name => `Shut ${name} down`, kill: name => `Switch ${name} off`,
    reset: name => `Reset ${name}`, pause: name => `Pause ${name}`, unpause: name => `Continue ${name}`,
  },
  actWarnings: {
    stop: 'Its power button is pressed, and it stays off until it is started.',
    kill: 'It loses its power at once. What it has not written to its disks is lost.',
    reset: 'It boots at once. What it has not written to its disks is lost.',
  },
  onlyIfOff: (off, here) => `If host ${off} is off, and only then, run this on ${here}:`,
  removeGuestText: 'The guest and its disks are removed from both hosts. This cannot be undone.', typeName: 'Type its name',
  move: 'Move', moveTo: node => `Move to ${node}`, moveGuest: (name, node) => `Move ${name} to ${node}`,
  moveText: 'It runs on while it is copied, and stands still for a moment at the end. Keep this page open until then.',
  moved: (node, pause) => `It is on ${node}.${pause ? ` It stood still for ${pause}.` : ''}`, left: time => `, about ${time} left`,
  phases: {
    'pre-migration': 'Checking', reservation: 'Making room', 'pre-copy': 'Copying while it runs', 'stop-and-copy': 'Copying the rest',
    commitment: 'Handing it over', activation: 'Continuing it there', 'post-copy': 'Its memory follows', done: 'Done.',
    taking: 'Copying its memory', storing: 'Storing', restoring: 'Writing its disks', starting: 'Starting it', verifying: 'Verifying',
  },
  protection: 'Protection', level: 'Level', replica: 'Replica', why: 'Why', wouldLose: 'At risk', workOf: time => `the last ${time} of work`, checkpointPause: 'Last pause',
  levels: {
    resume: { name: 'Resume', text: 'If its host dies, the other one continues it from its last checkpoint.' },
    ft: { name: 'Lose no answer', text: 'As Resume, and what it sends waits until the other host has the checkpoint.' },
    restart: { name: 'Restart', text: 'If its host dies, it boots on the other one, with all that it wrote.' },
    none: { name: 'None', text: 'If its host dies, it is down until that host is back.' },
  },
  machine: 'Machine', cpus: 'CPUs', addresses: 'Addresses', home: 'Home',
  cd: 'CD', cdImage: 'CD image', emptyDrive: 'The drive is empty', insert: 'Insert', eject: 'Eject', insertCD: 'Insert a CD', ejectCD: 'Eject the CD',
  fileOn: node => `The full path of a file on ${node}.`,

  // Its screen and serial line
  connected: 'connected', connecting: 'connecting…', notRunning: 'the guest is not known to run', leaveGlass: 'Ctrl+] takes the keyboard back.',
  screenOf: name => `Screen of ${name}`, fullScreen: 'Full screen', screenGone: 'The screen was disconnected before all was typed.',
  ctrlAltDel: 'Ctrl-Alt-Del', ctrlAltDelText: 'Linux takes these keys as the order to reboot.', send: 'Send',
  pasteAsKeys: 'Paste as keys', text: 'Text', typeIt: 'Type it', pasteHint: 'It is typed as on a US keyboard.',
  noKeyFor: character => `Nothing was typed: a US keyboard has no key for “${character}”.`,

  // Its snapshots
  snapshots: 'Snapshots', noSnapshots: 'A snapshot keeps the guest as it is, to go back to. It has none.',
  takeSnapshot: 'Take a snapshot', take: 'Take', description: 'Description', snapshotNameHint: 'Empty: the time.', withMemory: 'With its memory, so that it goes on where it was',
  restore: 'Restore', restoreNamed: name => `Restore ${name}`, restoreText: 'The guest goes back to what it was then.', keepCurrent: 'Keep a snapshot of it as it is',
  keptAs: name => `What it was before is kept as ${name}.`, hasMemory: 'with memory', disksOnly: 'disks only', guestIsHere: 'The guest goes on from here',

  // A new guest
  system: 'System', systems: { linux: 'Linux', windows: 'Windows' }, sizeHint: 'Such as 512M or 4G.',
  diskImage: 'Disk image', imageHint: node => `A full path on ${node}, or an https address. Empty: a blank disk.`, diskSize: 'Disk size', diskSizeHint: 'Empty: that of the image.',
  cdHint: 'An installer, if the disk is blank.', bridge: 'Bridge', networks: { bridge: 'On a bridge of the hosts', user: 'Behind the address of its host', none: 'None' },
  more: 'First login, own kernel', firstUser: 'User', firstUserHint: 'Made by cloud-init, in images that have it.', sshKey: 'Public SSH key',
  kernel: 'Kernel', initrd: 'Initial RAM disk', kernelLine: 'Command line of the kernel',
  sameAsCommand: 'The same as a command', withScreen: 'Give it a screen', startAtOnce: 'Start it at once',
  createOn: node => `Create on ${node}`, createNamed: name => `Create ${name}`, fetching: 'Fetching the image',

  // The timeline
  failovers: 'Failovers', noFailovers: 'No guest was taken over in this time.', events: 'Events', noEvents: 'No events.',
  graveOnly: 'Warnings and alarms only', search: 'Search', older: 'Show older events', eventsMissing: node => `${node} does not answer, so its events may be missing.`,
  tookOver: (node, guest, from) => `${node} took ${guest} over${from ? ` from ${from}` : ''}`,
  resumed: 'resumed', booted: 'booted', notStarted: 'not started', after: (what, time) => `${what} after ${time}`, offset: seconds => `+${seconds} s`,
  leaseRunsOut: 'The lease runs out', voting: 'The vote', starting: 'The start',
  votes: 'Votes', noVote: 'no vote: it was not heard', ownVote: 'for the takeover', thirdVote: 'Third vote', operator: 'An operator',
  lastHeard: node => `${node ?? 'the other host'} is heard for the last time`,

  // Users and tokens
  users: 'Users', tokens: 'Tokens', newUser: 'New user', newToken: 'New token', changeNamed: name => `Change ${name}`, tokenNamed: name => `The token ${name}`,
  noUsers: 'A user logs in with a password, on either host. There is none.', noTokens: 'A token lets a program call the API. There is none.',
  accountExists: name => `There is a user or token called ${name} already.`,
  accountNameHint: 'Small letters, digits and . _ @ -', passwordHint: '12 characters or more.', role: 'Role',
  endsAfter: 'Ends after so many days', endsHint: 'Empty: never.', endStays: 'Empty: as it is.',
  neverEnds: 'never ends', ends: time => `ends on ${time}`, ended: time => `ended on ${time}`,
  shownOnce: 'Copy it. It is shown this once.', removeAccountText: 'Whatever is open under this name ends within seconds.',
  whatRolesMay: 'What each role may', apiDescription: 'Description of the API',
  roles: {
    look: 'See the pair, graphs and events.',
    operate: 'Also power, screens and serial lines, moves, taking and restoring snapshots.',
    administer: 'All that root may on the hosts: guests, CDs, users.',
  },
};
