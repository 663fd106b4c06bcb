// Package powercuts cuts the power under a PostgreSQL server in a protected guest of 4 GiB, on drives
// that lose or reorder whatever was not flushed. No acknowledged commit may be lost, and pg_amcheck and
// e2fsck must find nothing. Run it with `make test-powercuts`.
//
// The test is a black box. A seed determines the moments of the cuts and what the drives lose, but
// not the timing of the processes under test.
package powercuts
