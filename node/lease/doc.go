// Package lease runs the lease protocol of package ha on a node. Driver feeds events to the node's
// lease cores (ha.LeaseCore), stores their decisions and executes their actions. A node has one core
// for each partner, which is a node with which it forms a pair. Links carries the protocol's
// messages to the partners and the third votes on dedicated connections.
//
// The package knows how messages are framed and who may send them, but package ha makes the
// decisions.
//
// Invariants:
//   - The decisions of a step are durable before any of its actions is executed.
//   - An event that was meant for one seat of a guest never takes effect in another.
//   - A message is delivered only if its sender matches the connection's certificate.
//   - Sending never waits for a slow or dead target.
//   - Messages queued for a broken link are discarded, because a late renewal is misleading.
package lease
