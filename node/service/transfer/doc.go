// Package transfer moves guests out of and into the cluster. [Exporter] writes a guest to a single file for use at
// another site, to another hypervisor's format or to a block device. [Importer] creates guests from export files, from
// other hypervisors' formats (V2V) and from running machines (P2V). Packages repository and convert implement the formats.
//
// Invariants:
//   - An exported guest keeps running, and an export file has its final name only when complete.
//   - A failed import changes nothing on this node.
package transfer
