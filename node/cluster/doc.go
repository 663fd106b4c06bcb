// Package cluster manages this node's relationship with its peer: membership and addresses, the
// synchronization of guest records, the peer's advertised state, fencing, private guest networks
// and the host watchdog.
//
// The package must not decide which node may run a guest. The lease core does that.
//
// Invariants:
//   - A node stores its state durably before it advertises it.
//   - Records may arrive late, twice, or in any order. The newer record wins.
//   - A node that has left a cluster accepts no further records from it.
//   - Every call to another node names that node. Members resolves the name when it dials, and
//     refuses any name but the current peer's.
//
// # Fencing
//
// FenceDevice powers the peer off through the standard fence agents (the fence-agents package:
// fence_ipmilan, fence_redfish, switched PDUs) and reports success only if the device confirms it.
//
// The fencing code must not know about guests, leases or why a node is fenced, and it makes no
// decisions. It has no drivers of its own and keeps no state. A FenceDevice is a value whose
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
// # Private networks
//
// PrivateNetworkTunnels joins the two nodes' halves of each guest-only network. The vmctl agents
// forward its frames to each other, encrypted like all their traffic. Frames are dropped in the
// situations where a switch would drop them.
//
// # Watchdog
//
// Watchdog is the vmctl agent's side of the host watchdog. It starts the feeder process that feeds
// the device, registers the guards that the feeder must monitor, and raises an alarm when guests
// run without a watchdog.
package cluster
