// Package bubbletest runs a test in a bubble of testing/synctest. It is for tests only.
//
// Go's runtime gives all timers of a bubble one context of the race detector. Two threads that fire timers at once
// corrupt that context, and the test binary crashes (https://github.com/golang/go/issues/78156).
//
// Invariants:
//   - Under the race detector, the process has one processor for as long as any bubble exists.
package bubbletest
