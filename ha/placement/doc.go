// Package placement chooses the host for a guest's replica, and computes what each host needs so
// that any one host may fail. It also finds the guests that meet despite their anti-affinity.
// It does no I/O.
//
// Invariant: a choice never makes a host exceed its capacity in the worst single failure.
package placement
