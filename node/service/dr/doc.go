// Package dr replicates guests to another site, and starts them there. Package offsite has the protocol and the decisions.
//
// The site that has run `dr site add` always dials, and the one that has run `dr accept` answers. Either can hold a guest, and the
// holder sends. At each site one node is responsible for a guest, and runs its worker. A command stores a claim or an operation,
// and the worker carries it out, so that a crash leaves nothing half done.
//
// Service has the commands. Three parts own the state, and the rest of the package uses only their methods:
//   - claims: which site holds each guest, and how the guest is replicated. Only a claimLock can store a claim.
//   - inboxes: the stores in which points arrive, with their pins, prunes and scrubs.
//   - doubts: the guests that another site may hold although no claim says so.
//
// Invariants:
//   - A site tells the other of a handover only when none of its own nodes can start the guest any more.
//   - A site answers whether it has promoted a guest, and promotes one, under the same lock.
//   - A former guest is removed only after the stage Released, and only if a point or a snapshot has had its present data.
//   - A claim is also stored beside the guest's disks and points, and is never lowered there.
//   - The other site affects no guest that this site has not held on its behalf.
package dr
