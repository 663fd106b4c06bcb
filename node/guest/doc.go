// Package guest is one guest's life on this host: its goroutine plays the role that
// the lease core gives this node, owner or peer, and has the guest be as its user
// wants it.
//
// Whether the guest may run here is the lease core's decision, and when it is started
// the planner's.
//
// Invariants:
//   - one goroutine a guest starts, adopts and ends its machine;
//   - a guest is started from its disks only under a lease, and only once writes that
//     its peer does not see are allowed;
//   - a role is a function one stays in; what it began ends with it.
//
// # Planner (files planner*.go)
//
// This part has guests started in order: it tells the decisions of ha/recovery
// what happens, and carries out what they say.
//
// It decides nothing, and starts nothing itself: a guest's own goroutine does when its
// lease allows it.
package guest
