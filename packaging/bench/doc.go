// Command bench measures the memory and CPU use of idle agents, the witness and the guard on this
// machine, and writes the result to docs/benchmarks/idle.md. Run it with `make bench`. The other
// benchmarks are in the subdirectories.
package main
