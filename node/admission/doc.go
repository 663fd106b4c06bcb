// Package admission decides whether guests fit on the hosts. Each node must be able to run its
// own guests plus those that fail over to it from any one other node (N+1 capacity).
//
// The checks are pure functions of their input. Failover never consults them: a guest that does not
// fit fails to start and is retried.
package admission
