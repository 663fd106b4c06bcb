// Command resync measures how long a guest is unprotected after each event that interrupts
// replication, and how much the hosts read and send, for the latest release and the current version.
package main
