// Package durabletest simulates power loss for tests of code that uses package durable.
//
// # Invariants
//
//   - Synced changes survive. Unsynced changes survive in any combination that a journaling file
//     system allows.
//   - No change is made after the simulated crash.
package durabletest
