// Package caller probes a guest continuously over UDP, like a client on the guest's network, and
// timestamps the replies.
//
// The package must not know which host runs the guest. PinARPEntry installs a static ARP entry for
// the guest, so that a benchmark measures the guest's downtime and not the second that Linux waits
// between ARP requests.
package caller
