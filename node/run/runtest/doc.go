// Package runtest provides a real guard for tests. The guard runs a dummy process instead of QEMU,
// and the test supplies the QMP monitor.
package runtest
