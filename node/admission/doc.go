// Package admission decides whether guests fit on the hosts. Either node must be able to run its
// own guests plus the peer's protected guests (N+1 capacity).
//
// The checks are pure functions of their input. Failover never consults them: a guest that does not
// fit fails to start and is retried.
package admission
