// Package guest runs the reconcile loop of each guest on this host. The loop plays the role that
// the lease core assigns to this node, owner or secondary, and drives the guest to the state that its
// user asked for.
//
// The lease core decides whether a guest may run here. The planner decides when it is started.
// Commands are admitted, stored and recovered as operations: Guest.Do runs one, and Recoverers says
// how each kind is recovered.
//
// Invariants:
//   - One goroutine per guest starts, adopts and terminates the guest's QEMU process.
//   - A guest boots from its disks only under a lease, and only after the partner's replica has been
//     marked outdated, so that unreplicated writes are safe.
//   - Each role is a function that runs for as long as the node has that role. Everything the
//     function starts ends when it returns.
//   - Only this package takes a guest's step lock. Other packages pass it the step.
//   - A Guest consists of parts (parts.go). Each owns its state, gets its dependencies when it is
//     built, and uses only parts that were built before it. None knows the Guest.
//
// # Start order
//
// StartPlanner feeds events to the planner in ha/scheduler and executes the resulting actions. It
// makes no decisions and starts no guest itself: the guest's own goroutine does that once its lease
// allows it.
package guest
