// Package vmtest is a stand-in for QEMU, its guard and its image tools, for tests of control logic. It needs no process,
// socket or privilege, and so works in a synctest bubble.
//
// A guest of the stand-in has a run state, a lease, a memory file and a device state, but no devices. It cannot run with disks, and
// the disks of a stopped guest must be raw. The tests in contract_test.go run against both the stand-in and the real programs.
package vmtest
