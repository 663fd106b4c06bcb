// Package forecast computes what each single failure would do to each guest. `vmctl status`, `vmctl ha what-if` and the
// alarms about protection all take their answers from it. It does no I/O.
//
// Invariants:
//   - A site that has a guest with a protection level is protected exactly if no outcome of any single failure is Lost.
//   - The answers do not depend on the host that asks, or on the order of the hosts and guests.
package forecast
