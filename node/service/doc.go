// Package service does what users ask of guests: create, start, stop, change, resize,
// remove and look at them. It is the API's side of the agent.
//
// It only asks: guests are started by their own goroutines, when the lease core and the
// planner allow it.
//
// # Cluster (files cluster*.go)
//
// This part does what users ask of the cluster: make it, join and leave it, and
// say who has the third vote.
//
// Invariants:
//   - what a node tells its lease core of the cluster is on record first;
//   - the third vote is not changed while the peer is silent: it decides about guests.
//
// # Doing (files doing*.go)
//
// This part says what a guest does on this host, as far as its guard and its QEMU
// answer.
//
// # Making (files making*.go)
//
// This part knows what is being made on this host while other commands go on: guests
// whose disks may take hours to copy, and the room that they need.
//
// # Standing (files standing*.go)
//
// This part gathers the alarms of both nodes: all is well only if neither has one.
//
// # Outlook (files outlook*.go)
//
// This part answers "what if I pull this plug?" by asking the lease cores that would be left.
//
// # Measures (files measures*.go)
//
// This part says what this node and its guests have taken, and how they are, for
// whoever watches them: it asks nobody but this host.
//
// # Hardware (files hardware*.go)
//
// This part adds disks and cards to guests, removes them, and tunes guests from inside.
//
// # Images (files images*.go)
//
// This part is what users ask of images that the node has fetched from the network.
//
// # Balancing (files balancing*.go)
//
// This part finds the facts that ha/balance decides on, and moves the guest that it names. Of
// the two nodes only the first by name does that. It also keeps services, on both.
package service
