package network

import (
	"bytes"
	"net"
)

const (
	claimAfterRounds     = 3  // consecutive unanswered ARP probes after which this host takes the VIP
	announceRounds       = 6  // number of ARP probe rounds in each burst of gratuitous ARP
	announcePeriodRounds = 30 // number of ARP probe rounds from one burst to the next
)

// serviceMACPrefix starts the MAC address of every network namespace that vmctl creates for a
// virtual IP.
var serviceMACPrefix = []byte{0x52, 0x56}

func isServiceMAC(mac net.HardwareAddr) bool { return bytes.HasPrefix(mac, serviceMACPrefix) }

// probeResult is what one round of ARP probes for a virtual IP (VIP) observed.
type probeResult struct {
	holder  net.HardwareAddr // another machine that holds the VIP
	rival   net.HardwareAddr // another host that is probing for the VIP
	stalled bool             // this process stalled and may have missed replies
}

// vipClaim decides whether this host holds a service's virtual IP (VIP). If both hosts claim the
// VIP, the one with the lower MAC address wins.
type vipClaim struct {
	mac           net.HardwareAddr
	held          bool
	silentRounds  int  // consecutive ARP probe rounds in which nobody answered for the VIP
	announceRound int  // position in the schedule of gratuitous ARP, in probe rounds; 0 starts a new burst
	rivalSeen     bool // another host was probing for the VIP in the last round
}

func (c *vipClaim) step(h probeResult) {
	outranks := func(other net.HardwareAddr) bool { return other != nil && bytes.Compare(other, c.mac) < 0 }
	if c.announceRound++; !c.held || h.holder != nil || h.rival != nil && !c.rivalSeen {
		c.announceRound = 0 // send gratuitous ARP again, because clients may have cached the other host's MAC address for the VIP
	}
	c.rivalSeen = h.rival != nil
	switch {
	case h.holder != nil:
		c.silentRounds, c.held = 0, c.held && isServiceMAC(h.holder) && !outranks(h.holder)
	case outranks(h.rival):
		c.silentRounds = 0 // the other host has the lower MAC address and is about to take the VIP
	case !h.stalled:
		c.silentRounds++
		c.held = c.held || c.silentRounds >= claimAfterRounds
	}
}

func (c *vipClaim) shouldAnnounce() bool {
	return c.held && c.announceRound%announcePeriodRounds < announceRounds
}
