// Package wire implements message framing and the connection handshake between vmctl nodes.
//
// A frame is a 32-bit big-endian length followed by two msgpack values: the kind (a small unsigned
// integer) and the body. Each protocol's package defines its own kinds and bodies; wire defines
// only the three kinds of the handshake.
//
// # Invariants
//
//   - A frame that exceeds the limit is rejected before any of it is buffered.
//   - A length inside a frame cannot cause an allocation for more elements than there are bytes
//     after it.
//   - A malformed frame ends the connection. It is never skipped, because the position in the
//     stream is then unknown.
//   - Both ends use a version that both support, or the connection ends with an error that names
//     the two version ranges.
//
// # Raw system calls
//
// RawSyscallConn reads and writes sockets without notifying the Go scheduler. Before an ordinary
// system call, the runtime prepares for blocking. In a process that was idle, this wakes the sysmon
// thread, which takes longer than reading a message, and sysmon then polls every 20 us. For a
// process that is idle between messages, that is most of the cost of a message. Sockets from
// package net are non-blocking, so the preparation is unnecessary. Never use raw system calls for
// files, which do block.
package wire
