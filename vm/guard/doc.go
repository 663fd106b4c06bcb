// Package guard implements the supervisor process that starts a guest's QEMU and enforces the
// guest's lease, and the client that the agent uses to control it. Nothing else enforces a lease.
//
// Each guest has its own guard, which runs as `vmctl guard CONFIGFILE` in a separate session or
// systemd unit. The guard outlives the agent, so guests keep running while the agent restarts. When
// the lease expires, the guard freezes QEMU on time, even if the agent is dead, stopped or busy.
// QEMU cannot outlive its guard: the kernel kills it with the parent-death signal, and its whole process
// group through a tether, which AppArmor and SELinux cannot clear.
//
// The package knows nothing about specs, disks, peers or who assigns epochs.
//
// # Lease
//
// A guard holds one epoch and one deadline (CLOCK_BOOTTIME nanoseconds, see [boottime.NowNS]). At the
// deadline the guard stops every QEMU thread, and it checks every 10 ms that they stay stopped. A
// renewal for the same epoch thaws the same process, so no state is lost. [Client.KillQEMUOfEpoch]
// and [Client.Kill] kill QEMU. A guest whose isolation policy is [KillOnLeaseExpiry] is frozen and then killed
// immediately.
//
// In case the guard hangs, the kernel stops QEMU and drops its packets 50 ms after the deadline.
//
// Only QEMU's own threads are frozen, not its child processes. QEMU must not change its user
// (-run-with user=, -runas), because the kernel would clear the parent-death signal.
//
// # Checkpoint pauses
//
// If the agent does not finish a checkpoint pause in time, the guard aborts the pause and resumes
// the guest through its own QMP socket. The agent must follow this sequence:
//
//	AnnouncePause(id, timeout); QMP stop; save; copy; QMP cont; aborted = EndPause(id)
//
// The checkpoint is valid only if aborted is false: the guard marks the pause as aborted before it
// resumes the guest. Begin a pause only for a running guest, never for one that the user paused. To
// leave a guest stopped on purpose (before a switchover), call EndPause while the guest is stopped.
// Once EndPause has returned false, the guard will not resume the guest.
//
// # Protocol, version 1
//
// The guard listens on a SOCK_SEQPACKET unix socket. Each packet holds one text message of at most
// 1024 bytes. Fields are separated by one space, and numbers are decimal without leading zeros.
//
//	request: 1 TAG VERB [NUMBER...]      TAG is chosen by the client, not 0
//	reply:   1 TAG ok [FIELD...]         or  1 TAG error CODE
//	event:   1 0 exit PID CODE SIGNAL UNIXNANO REASON
//
//	renew EPOCH DEADLINE      ok DEADLINE   returns the deadline now in force
//	claim EPOCH DEADLINE      ok DEADLINE   promotes a standby to the running guest
//	revoke EPOCH | kill       ok            sends SIGKILL; the exit event follows
//	terminate TIMEOUT         ok            sends SIGTERM, and SIGKILL after TIMEOUT ns
//	status                    ok KEY=VALUE...   clients must ignore unknown keys
//	pause-begin ID TIMEOUT    ok            TIMEOUT is in ns
//	pause-end ID              ok ABORTED    1 if the guard had aborted the pause
//	isolation N               ok            0 freeze, 1 stop
//	cutoff-map                ok [FD]       the guard's descriptor; see Client.DupCutoffMap
//	uffd-create MODE          ok            once; 0 asynchronous, 1 synchronous; see package uffd
//	uffd                      ok FD MODE    the guard's descriptor, for pidfd_getfd
//	uffd-supervise START LEN  ok            unprotects the range if the client stalls or leaves
//
// A newer agent must be able to control a guard started by an older vmctl, so keys and verbs may be
// added but never changed. A request with any other version number gets "error version".
//
// # Invariants
//
//   - Expiry is checked before every message is read, so a renewal cannot hide a deadline that was
//     already missed.
//   - The event loop's thread never blocks. Other goroutines handle logging, QMP and files until
//     QEMU has exited.
//   - The code that runs at a deadline has had a dry run and is locked in memory.
//   - A deadline never moves earlier, except from NoLeaseDeadline.
//   - A standby is never thawed or resumed: until it is claimed, the guard refuses renewals and
//     pauses and therefore sends no `cont`.
//   - No pause can begin while a `cont` from the guard may be in flight.
//   - At most one guard runs per socket path, enforced by a file lock held until exit.
//
// # Jail
//
// A [Jail] sandboxes QEMU so that a guest that compromises it gains little. QEMU runs as a
// dedicated user, sees only the system's programs and its own files, and has a seccomp filter
// against system calls useful for an escape. Files have the same paths inside the jail as on the
// host.
//
//   - Nothing is mounted in the host's mount namespace, so a jail disappears with its processes.
//   - A jailed process cannot create links or named pipes, so root can safely open files in the
//     directories that the two share.
//   - [ErrJailUnsupported] reports only limitations of the host or a file system. A jailed process
//     cannot cause it.
//
// # systemd units
//
// [SystemdLauncher] starts each guard as a transient systemd unit, outside the cgroup of the agent's
// service. `systemctl restart vmctl` therefore leaves guests running, and `systemctl status
// vmctl-guest-...` shows them. Hosts without systemd use [SetsidLauncher].
//
// The unit has Type=notify: it counts as started once QEMU has been spawned, and a failed start
// leaves nothing behind. Stopping the unit, including at host shutdown, sends SIGTERM to the guard,
// which terminates QEMU within the guest's stop timeout. systemd kills whatever remains.
package guard
