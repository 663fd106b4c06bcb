// Package lease runs the lease protocol of package ha on a node. Driver feeds events to the lease
// core, which is the protocol's state machine (ha.LeaseCore), and executes the actions that the core
// returns. The protocol's messages travel between the nodes and to the witness on dedicated
// connections, called links.
//
// The links know how messages are framed and who may send them, but must not interpret them: ha
// makes the decisions, and this package delivers or drops the messages.
//
// Invariants:
//   - A message is delivered only if its sender matches the connection's certificate.
//   - Sending never waits for a slow or dead target.
//   - Messages queued for a broken link are discarded, because a late renewal is misleading.
package lease
