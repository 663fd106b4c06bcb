// Package powercuts cuts the power under a PostgreSQL server in a protected guest of 4 GiB, on drives
// that lose or reorder whatever was not flushed. No acknowledged commit may be lost, and pg_amcheck and
// e2fsck must find nothing. Run it with `make test-powercuts`.
//
// A second test does the same, in seconds, to a guest that commits to a SATA disk with FUA and never flushes.
//
// The tests are black boxes. A seed determines the moments of the cuts and what the drives lose, but
// not the timing of the processes under test.
package powercuts
