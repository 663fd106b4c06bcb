// Command burden is the load generator that replaces the test guest's workload in benchmarks. It
// does only what is requested over HTTP:
//   - /write writes to the second disk.
//   - /sqlite commits transactions on the first disk with Debian's sqlite3.
//   - /dirty dirties memory.
//   - /talk sends datagrams.
//
// It must not know what is being measured.
package main
