// Package work implements the test guest's self-checking workload: a step counter, a hash chain
// over the guest's memory, and a log of records on its disks.
//
// Memory, chain and disks all encode the same step count. A guest restored from memory and disks of
// different points in time therefore detects the mismatch at its next step, and reports it
// permanently in GuestStatus.Broken.
//
// The package must not know how the guest is booted or observed. It is used both inside the guest
// by the workload, and outside by tests that read the disks of a stopped guest.
//
// Invariants:
//   - The content of each Memory page is determined by the token, the page number and the total
//     number of pages written.
//   - In a SelfCheckingDiskLog, the slot after the last record is zero.
//   - A record is self-validating: it has a checksum, a link to its predecessor and a memory
//     sample.
package work
