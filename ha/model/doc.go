// Package model is a bounded model checker for the lease protocol. It explores every sequence of
// events within small bounds, breadth first, over the production ha.LeaseCore and ha.Witness. In
// every state it checks that no guest runs twice, that epochs only increase, that a replica which
// lacks acknowledged writes is not promoted automatically, and that nothing stale is acknowledged.
//
// Time advances in steps of one second. A link delivers messages immediately, drops them or holds
// them; a held message may arrive late, out of order or twice. Agents crash, start and are paused.
// Hosts lose power or are suspended. Clock rates vary within the protocol's drift bound, and stores
// fill up. Operators switch guests over, and remove and add the witness. Only the guard stops a
// running guest, and it always takes its full stop time.
//
// With fast failover, a replaced copy may execute beside its successor while its gate is closed. Probers report
// silence at any time, owners ask to open the gate, and voters change to and from a release without fast failover.
//
// An UnsafeProtocolVariant breaks one rule from outside the state machines, to prove that the
// search can fail. The package must not know how the state machines decide.
package model
