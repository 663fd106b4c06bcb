// Package qmp is a client for the QEMU Machine Protocol over a unix socket, with thin typed
// wrappers for the commands that vmctl uses.
//
// It uses go-qemu's qmp.Command type but not its SocketMonitor, which takes no context, stops reading
// at a reply over 64 KiB or an unread event, drops the error class, and cannot send a command ahead.
//
// The package must not know about guest specs, checkpoints, leases, peers or policy. Each function
// sends one command, or a few that only make sense together.
//
// # Invariants
//
//   - One goroutine reads the socket and one writes it. Replies are matched by an ID that no other
//     connection to the same QEMU uses. A reply is dropped if its caller has given up or it belongs
//     to an earlier client.
//   - At most one command is outstanding. QEMU would run commands sequentially anyway. Queueing
//     them in the client ensures that a command canceled in the queue never runs, and that passed
//     files cannot be mixed up.
//   - A command that was sent ahead runs only when a caller executes exactly that command.
//   - Every call returns when its context ends, whatever QEMU does, and fails immediately with
//     ErrClosed when QEMU dies.
//   - Unread events never block the client. Each subscriber has a bounded queue, and an
//     EventsDropped event takes the place of those that overflow.
//   - No goroutine of a Client outlives Close.
//
// # Command errors
//
//	errors.Is(err, ErrNotSent)   QEMU never received the command
//	errors.As(err, **Error)      QEMU rejected it, with a class and description
//	errors.Is(err, ErrClosed)    the connection is closed; outcome unknown unless ErrNotSent
//	context.DeadlineExceeded     without ErrNotSent, QEMU may still execute it
//
// # One client per socket
//
// QEMU serves one client per monitor socket. A second client can connect but gets no greeting until
// the first disconnects, so Dial blocks until its context ends. The same happens while QEMU's main
// loop is stuck in an earlier client's command.
//
// # Files and device state (measured with QEMU 7.2.22)
//
//   - QEMU uses a file from an fdset only if the access mode matches exactly, which is write-only
//     for a save. A memfd is read-write and must be reopened.
//   - Each save truncates the file but writes at the current offset. A reused file must be rewound,
//     or the next state starts after a hole. Pipes are rejected because they cannot be truncated.
//   - Removing an fdset while the guest is stopped only marks it, and the file stays open in QEMU.
//     A second remove-fd after "cont" closes it, as does closing the last monitor connection (on
//     any socket) while the guest runs.
//   - A saved state is loaded through a pipe, because newer versions reject regular files for some
//     streams. QEMU 7.2 exits if it cannot load the state.
package qmp
