// Package qmptest provides a fake QEMU monitor for tests, with scripted replies on a real unix
// socket. Tests written against the fake also run unchanged against QEMU.
//
// The fake matches QEMU where it matters to a client. It serves one client at a time, runs commands
// sequentially, replaces a passed file that no command has taken, and accepts no other command
// before qmp_capabilities.
//
// [Server] is the scriptable monitor, with Handle, SetReply, Emit, SendRaw, Freeze and Kill.
// [FakeMachine] adds handlers that simulate run states, fdsets and device state. [RealQEMU] is a
// real QEMU with one disk.
//
// The package depends on nothing in vmctl except package qmp.
package qmptest
