// Package takeover measures the part of a failover that follows lease expiry: the time until the
// guest sends its first datagram from the other host. It alternates between a pre-started standby
// QEMU and a QEMU started on demand.
package takeover
