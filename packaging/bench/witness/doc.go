// Package witness measures the resource use of one witness that serves many two-node clusters.
//
// The witness is the real program in a separate process. The load consists of pairs of simulated
// nodes. Each node runs the real lease state machine of package ha (the core), with its own
// identity and a real connection to the witness. The two nodes of a pair exchange messages in
// memory, so all loopback traffic in this program's private network namespace belongs to the
// witness.
package witness
