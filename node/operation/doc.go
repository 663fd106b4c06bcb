// Package operation defines the record of a command that has several steps, and decides which operations on a guest may
// overlap. It does no I/O. Package guest admits, stores and recovers the operations.
//
// Invariants:
//   - A record is stored before the operation's first effect, and dropped after its last.
//   - One durable write is the commit point. An interrupted operation is undone before it, and completed after it.
//   - Every step of an undo or a completion can be repeated.
package operation
