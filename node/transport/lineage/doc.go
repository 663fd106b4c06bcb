// Package lineage tells a voter's state directory from its copies, and a host from the one that it has replaced.
//
// Every run of a node or witness gets a random ID, and counts pulses in the database. Each connection shows the last runs to the
// other end, which remembers the newest. A directory that lacks that run, or has fewer of its pulses, is a clone or was restored.
// A voter also notes the file and the machine of its database, so that most copies recognize themselves without a network.
//
// Invariants:
//   - A pulse is durable before another voter learns of it, so a power cut makes no directory look restored.
//   - A voter that was refused once stays refused until it leaves its cluster.
//   - No connection waits for the disk.
package lineage
