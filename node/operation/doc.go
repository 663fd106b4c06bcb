// Package operation defines the record of a command that has several steps, and the parameters of each kind. It decides which
// operations on a guest may overlap, and how each is admitted and ended. It does no I/O. Package guest runs and recovers them.
//
// Invariants:
//   - A record is stored before the operation's first effect, and dropped after its last.
//   - One durable write is the commit point. An interrupted operation is undone before it, and completed after it.
//   - Every step of an undo or a completion can be repeated.
package operation
