// Package service implements the guest and cluster operations behind the agent's API.
//
// # Guests
//
// GuestCommands creates, starts, stops, changes, resizes, removes and describes guests. It only
// records the desired state and waits: each guest is started by its own goroutine, once the lease
// core and the planner allow it. Package backup builds on the same operations.
//
// Migrator runs live and offline migrations, DiskMover relocates disks within a host, and
// GuestHardwareEditor adds and removes disks and NICs. Creating disks can take hours and other
// commands run meanwhile, so ProvisioningGuests tracks the guests being provisioned and
// DiskSpaceTracker reserves space for them.
//
// # Cluster
//
// Cluster creates, joins and leaves the cluster and configures its tiebreaker: a witness, fencing
// or bias. Two invariants hold:
//   - A node stores a membership change before passing it to its lease core.
//   - The tiebreaker is not changed while the peer is unreachable, because it still has to decide
//     where guests may run.
//
// # Load balancing
//
// Balancer collects the load data for ha/scheduler and migrates the guest that the scheduler picks.
// Only the node whose name sorts first does so. Both nodes run the load-balanced services.
//
// # Monitoring
//
// NodeMonitor reports the status and resource usage of this host and its guests from local data.
// AlarmCollector collects the alarms of both nodes, because the cluster is healthy only if neither
// has any. FailoverPredictor predicts the effect of losing a node or the witness by querying the
// lease cores that would survive.
package service
