// Package availability computes what a site has delivered from what its hosts have observed. It does no I/O, and reads no clock.
//
// A Watch is a time in which one agent has looked at its guests once per Resolution. A Change holds from its time until the
// guest's next change in the same watch, or else until the end of that watch. All times are Unix seconds by the observer's clock.
//
// Invariants:
//   - A guest is up only while a watch says so. Missing facts make time unknown.
//   - What a host has observed before its clock was set is dated by the clock that it had afterwards. What it has observed by a clock
//     that the other hosts dispute is unknown.
//   - Where hosts disagree, the owner with the higher epoch is right.
//   - The time after the loss of an owner is downtime only if another host was watching, and a failover or the owner's next boot
//     has shown that the guest did not continue.
//   - The order of the facts does not matter, and neither do duplicates.
package availability
