// Package resync measures how long a guest is unprotected after each event that interrupts
// replication, and how much the hosts read and send, for release 0.2.0 and the current version.
package resync
