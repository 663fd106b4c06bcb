// Package watchdog self-fences a host whose guest might keep running after its lease has expired.
// That can happen if the guard cannot freeze the guest and the agent cannot kill it, or if the
// kernel hangs. A device such as /dev/watchdog resets the host when it is no longer fed.
//
// Only one process can open the device, so a single daemon (`vmctl watchdog`) feeds it for all
// guests of an agent. Like the guards, the daemon outlives the agent. The agent registers each
// guard, and the daemon polls the guards for their deadline and state. The package knows nothing
// about peers or epochs.
//
// # Feeding
//
// Let T be the device's timeout and D the time that a failover allows for stopping a guest. The
// daemon stops feeding shortly before a guest's deadline:
//
//	early = T + margin - D
//
// Feeding resumes when the guard reports that all QEMU threads are stopped, QEMU has exited, or the
// deadline has been extended. Otherwise the last feed is no later than deadline - early, and the
// reset no later than deadline + D - margin, before another node may run the guest.
//
// A guard freezes its guest within a millisecond of the deadline, and early is less than T, so a
// host that is only partitioned from the network is never reset. A lease must exceed early by the
// time that a renewal takes; see [ShortestSafeLease]. With a shorter lease the reset comes too
// late, by DaemonState.LateSeconds.
//
// A QEMU thread that stays in uninterruptible sleep for longer than about D after the deadline also
// resets the host, because it may still be doing I/O.
//
// # Invariants
//
//   - The device is armed only for guests that have a lease. It is disarmed (magic close, 'V') when
//     the last such guest is gone. A daemon that is asked to exit waits until then.
//   - A device that cannot be disarmed (nowayout) is fed for as long as the daemon runs.
//   - Deadlines come only from the guard that enforces them.
//   - An unresponsive guard is judged by the last deadline it reported.
//   - The device is opened only at a time when feeding is allowed.
//
// If the daemon is killed, the device stays armed, and the host is reset unless the agent starts a
// new daemon within T.
package watchdog
