// Package metrics tells a Prometheus server how this node and its guests are. It sees the
// types of node/api alone.
//
// Invariants:
//   - a value that is not known is left out, never invented;
//   - names and units follow Prometheus' rules, and are never renamed or removed;
//   - each guest is told by its owner only, so that both nodes can be asked.
//
// # History (files history*.go)
//
// This part keeps what both hosts and their guests took, for a week.
//
// Invariants:
//   - its file has a bounded size, and nothing else is in it: without it, or damaged, the
//     agent works as well;
//   - nobody waits for it but who asks for the past;
//   - a time at which nobody looked has no figures.
//
// # Thresholds (files thresholds*.go)
//
// This part says when what a host or a guest takes is an alarm.
//
// Invariants:
//   - an alarm begins and ends when its cause has lasted, and ends below where it began:
//     none comes and goes;
//   - a cause that has an alarm of its own elsewhere gets no second one here;
//   - what is not known is no alarm.
package metrics
