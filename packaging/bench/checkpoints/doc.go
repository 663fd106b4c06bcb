// Command checkpoints measures the cost of continuous checkpoints and writes
// docs/benchmarks/checkpoints.md. Run it with `make bench-checkpoints`. It has three parts:
//   - sizes: the cost by guest size, compared with the latest release;
//   - pauses: downtime and data volume, compared with QEMU's savevm;
//   - many: whether eight guests on one pair of hosts keep their checkpoint intervals.
package main
