// Package held measures the cost of output buffering (protection level ft): request latency, bulk
// throughput, the CPU and network load on the hosts, and the silence at a power cut.
package held
