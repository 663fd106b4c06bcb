// Command failover measures a guest's downtime after its host loses power. It alternates between
// vmctl and Pacemaker with the VirtualDomain agent on one machine, and writes
// docs/benchmarks/failover.md. Run it with `make bench-failover`.
package main
