// Package wire frames messages between vmctl nodes and shakes hands on a new
// connection.
//
// A frame is a 32-bit big-endian length followed by two msgpack values: the
// kind (a small unsigned integer) and the body. Every package owns its kinds
// and bodies; wire knows none of them but the three of its own handshake.
//
// Invariants:
//   - a frame longer than the limit is refused before a byte of it is stored;
//   - a length inside a frame makes no more room than the bytes that follow it;
//   - a malformed frame ends the connection, it is never skipped: after one
//     the position in the stream is not known;
//   - both ends speak a version that both know, or the connection ends with a
//     message that names the two ranges. That of the last release is understood.
//
// # Prompt (files prompt*.go)
//
// This part reads and writes sockets that do not block, with system calls
// that the Go scheduler is not told of.
//
// Before a system call that may block Go makes ready for that: among other things it
// wakes its watching thread, if the process was idle until now, which takes longer
// than reading a message does, and that thread looks around every 20 us from then
// on. For a process that is idle between two messages that is most of what a message
// costs. A socket's descriptor never blocks (net's is in non-blocking mode), so there
// is nothing to make ready for.
//
// It knows sockets. It must not be used for files: those block.
package wire
