// Package ptrace makes another process execute system calls, for what QEMU has no command for.
//
// Invariants:
//   - Only the main thread stops, for about a millisecond, and its code is not modified.
//   - No signal is lost, because one may be the guard's SIGSTOP.
//   - If the tracer dies meanwhile, the process is killed, because its registers would be corrupt. It is not
//     killed while the tracer still waits for the thread to stop. The agent is never the tracer.
//   - The process is never reaped.
package ptrace
