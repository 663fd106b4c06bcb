// Package tether kills a child process, and the processes that it has started, when this process dies.
//
// The parent-death signal alone cannot do that. No child inherits it, and the kernel clears it when a program enters
// an AppArmor profile or an SELinux domain, or gains privileges. A tether is a pipe whose two ends stay in this process.
// When either is closed, the kernel sends the other's I/O signal, here SIGKILL, to the child's process group.
//
// Invariants:
//   - Nothing that the child executes can undo a tether. A process escapes only by leaving the group.
//   - The kernel remembers the group and not its number, so a tether never hits a group that has reused that number.
//   - A tether holds only once the child has started, so callers keep the parent-death signal for that moment.
package tether
