// Package state holds what this node knows about one guest: the record that both nodes share, the
// state of the local files, the lease core's decisions, and the running QEMU process.
//
// The package makes no decisions. It stores changes and wakes the goroutines that wait for them.
//
// Invariants:
//   - One lock guards the whole state, and no code blocks while holding it.
//   - A record is durable before it becomes visible.
package state
