// Package fence takes a host out of service by force: a pair's other node through its power supply, and this
// host through its watchdog.
//
// # Fencing
//
// Device powers the peer off through the standard fence agents (the fence-agents package:
// fence_ipmilan, fence_redfish, switched PDUs) and reports success only if the device confirms it.
//
// The fencing code must not know about guests, leases or why a node is fenced, and it makes no
// decisions. It has no drivers of its own and keeps no state. A Device is a value whose
// methods may be called at any time from any goroutine.
//
// PowerOff returns nil only after the fence agent has accepted action=off with exit code 0, and has
// then answered action=status with both exit code 2 and the line "Status: OFF". The exit code alone
// proves nothing, because a missing interpreter, a shell syntax error and bad arguments also exit
// with 2. Every other outcome is an error, and the caller must then assume that the peer is alive.
//
// A failed off request is retried until the timeout, because the usual cause is an unresponsive
// management controller. An accepted request is not repeated, because some devices restart their
// own delay on each request.
//
// Before fencing, the fence agent's metadata is read, without passing any secrets. The following
// are rejected:
//   - Agents without a status action, because nothing could be confirmed.
//   - Agents without a reboot action. These are fabric agents such as fence_scsi, which cut a node
//     off from shared storage while guests on its local disks keep running.
//   - Options that the agent does not know, because it would ignore a mistyped plug option and
//     switch off another outlet.
//
// # Fence agent secrets
//
// Options are passed on the fence agent's standard input, never in its arguments or environment.
// Secrets come from files that only their owner may read. The files are read on every call, so a
// new password needs no restart. Agent output is logged with secrets redacted, because agents do
// print them, for example in warnings about unknown options. What an agent passes to its own
// subprocesses is outside vmctl's control: fence_ipmilan passes the password to ipmitool as an
// argument.
//
// # Fence agent processes
//
// Each fence agent runs in its own process group. The group receives SIGTERM and then SIGKILL on
// timeout, and any remaining processes are killed when the agent exits. A fence agent does not
// outlive this process.
//
// # Watchdog
//
// Watchdog is the vmctl agent's side of the host watchdog. It starts the feeder process that feeds
// the device, registers the guards that the feeder must monitor, and raises an alarm when guests
// run without a watchdog.
package fence
