// Package agenttest runs real agents and a real witness in the process of a test, with the production wiring. Only their
// node.Environment is simulated: the clock, the network, QEMU (package vmtest) and etcd (package etcdtest). A site belongs in a
// synctest bubble, where leases and timeouts cost no time.
//
// A test can cut a host's power or its links, or kill its agent, at once or at any Step. After a power cut, a host has all that
// it had written to its files, synced or not. The loss of unsynced data is left to the tests of the stores, and to the crash sweep.
//
// # The bubble's clock
//
// The clock stands still while a goroutine waits for a sync.Mutex or a real socket. A test therefore hangs if the agent waits for
// a timer or for another node under a sync.Mutex that a second goroutine wants. Make such a lock a task.Mutex.
//
// This package imports the services, so their tests use it from an external test package.
package agenttest
