// Package model defines the values that the agent's core produces and that its API shows unchanged:
// errors with a code and a hint, events, alarms, and the results of checks.
//
// The package lets the core use these values without depending on HTTP. Package api exports them
// under the same names. A type that only one route needs belongs in package api instead.
//
// Invariants:
//   - Type names and JSON field names are part of the API, and must not change.
//   - The values of the constants are stored and sent to other nodes, and must not change.
//   - The package performs no I/O and imports no other package of node.
package model
