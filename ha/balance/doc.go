// Package balance decides which guest is to move to the other host because of load. It does no I/O.
//
// Invariants:
//   - Nothing moves while both hosts are below their thresholds, or soon after another move.
//   - A move lowers the load of the fuller host by a margin, after what it costs. So its way back never does.
package balance
