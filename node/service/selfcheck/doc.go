// Package selfcheck tries vmctl on the hosts that it runs on, with a throw-away guest. It uses the agent's API as a user would.
//
// Invariants:
//   - It touches no other guest, no bridge of the user's, and no lease but that of its own guest.
//   - Its guest is removed by whichever node owns it, also if the test's agent or host dies.
//   - A check that could not be made is reported as skipped, never as passed.
package selfcheck
