// Package recorder keeps the site's history: it observes the guests that this node owns, takes the audit events from the event log,
// and copies the entries of all other hosts into its history.Archive. It answers reports from that copy alone.
//
// An idle host writes only a checkpoint. How far its watch has come travels with the entries, once a second. Each other host holds
// that in memory, and stores it when the connection ends. So the end of a lost host's watch is known to the second.
//
// Nothing in the agent waits for this package.
package recorder
