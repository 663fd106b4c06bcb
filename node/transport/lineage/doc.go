// Package lineage tells a voter's state directory from its copies, and a host from the one that it has replaced.
//
// Every run of a node or witness gets a random ID, and counts pulses in the database: one with each vote, and one a second while
// anything else changes there or on a replicated disk. Each connection shows the last runs to the other end, and a lease
// connection also every further pulse. A directory that lacks the run that another voter has seen, or has fewer of its pulses,
// is a clone or was restored. A voter also notes the file and the machine of its database, so that most copies recognize themselves
// without a network.
//
// Invariants:
//   - A pulse is durable before another voter learns of it, so a power cut makes no directory look restored.
//   - A vote is stored together with its pulse, and with the pulses of the messages that have led to it.
//   - A voter that starts votes only after those that could refuse it have had their chance.
//   - A voter that was refused once loses its connections, and stays refused until it leaves its cluster.
//   - No connection waits for the disk.
package lineage
