// Package registry keeps the roster of a grown cluster, its settings, the names of its guests and their reserved
// seats in etcd, and runs the embedded etcd.
//
// Invariants:
//   - No failover, start or stop of a guest waits for this package.
//   - Everything in etcd can be recreated from the nodes' own databases.
//   - Only Bootstrap creates an etcd cluster. A member that has lost its data is replaced instead.
package registry
