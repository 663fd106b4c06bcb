// Package scheduler decides when and how a node starts its guests, when a guest fails back to its
// home node, and which guest to migrate to balance load. Package ha decides which guests a node
// owns; this package only orders their starts.
//
// A RecoveryPlanner (one per node) receives events with the local time and returns actions:
//
//	actions := planner.Step(now, event)
//
// Step is pure: it does no I/O, reads no clock and starts no goroutine, and the same inputs produce
// the same actions in the same order. One goroutine drives the planner, executes the actions in
// list order, and reports the result of each AttemptGuestStart.
//
// # Starts and failback
//
// A randomized test checks these invariants:
//
//   - An AttemptGuestStart allows one attempt. No second one follows before StartFailed, GuestExited or
//     a new epoch.
//   - No start is issued for a guest that this node does not own, that should not run or that
//     already runs. A guest that is to be left stopped, or that the planner gave up on, starts only
//     at the user's request.
//   - Nothing waits forever: every wait for another guest has a timeout, and dependency cycles are
//     ignored.
//   - A resume is tried once per epoch, and only for a guest that was just taken over.
//   - At most one guest fails back at a time, and only to its home node.
//
// # Load balancing
//
// LoadBalancingInput.ChooseMigration picks a guest to migrate to the other host. It does no I/O
// either.
//
//   - No guest migrates while both hosts are below their thresholds, or soon after another
//     migration.
//   - A migration must lower the busier host's load by a margin, net of its own cost. The reverse
//     migration therefore never qualifies.
//
// # Uplinks
//
// UplinkHistory turns the samples of a bridge's uplink into a state, and BetterOnPeer decides from
// the states of both hosts whether a guest migrates.
//
//   - A guest migrates only from a host on which an uplink is down to a host on which it is up.
//   - An outage that hits both hosts moves nothing, unless it lasts UplinkSettleTime longer on one.
//   - A flapping uplink attracts no guest.
package scheduler
