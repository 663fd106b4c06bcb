// Command held measures the cost of output buffering (protection level ft): request latency, bulk
// throughput, and the CPU and network load on the hosts. Run it with `make bench-ft`.
package main
