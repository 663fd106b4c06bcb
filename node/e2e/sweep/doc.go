// Package sweep tests that no single failure needs a person, at any moment of any operation.
//
// The crash sweep interrupts each operation at each of its durable writes and messages. The random
// test runs overlapping operations under power cuts and partitions. Both use real agents, real QEMU
// and drives that lose unflushed writes, and end with the same checks.
//
// The test binary is also the hosts' vmctl. It differs from the real program only in that it announces
// its database commits and messages. The checks use nothing but the API, the hosts' files and the
// guests' serial output.
package sweep
