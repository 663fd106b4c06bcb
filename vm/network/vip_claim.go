package network

import (
	"bytes"
	"net"
)

const (
	claimAfterRounds     = 3  // consecutive unanswered rounds before the VIP is claimed
	announceRounds       = 6  // rounds in each burst of gratuitous ARP
	announcePeriodRounds = 30 // rounds from one burst to the next
)

// serviceMACPrefix is the prefix of the MAC addresses of service namespaces.
var serviceMACPrefix = []byte{0x52, 0x56}

func isServiceMAC(mac net.HardwareAddr) bool { return bytes.HasPrefix(mac, serviceMACPrefix) }

// probeResult is what one round of ARP probing observed.
type probeResult struct {
	holder  net.HardwareAddr // another machine that holds the VIP
	rival   net.HardwareAddr // another host that is probing for the VIP
	stalled bool             // this process stalled and may have missed replies
}

// vipClaim decides whether this host holds the VIP. Between two hosts, the lower MAC address wins.
type vipClaim struct {
	mac           net.HardwareAddr
	held          bool
	silentRounds  int  // consecutive rounds without a holder
	announceRound int  // rounds since clients may have learned another holder
	rivalSeen     bool // a rival was seen in the last round
}

func (c *vipClaim) step(h probeResult) {
	outranks := func(other net.HardwareAddr) bool { return other != nil && bytes.Compare(other, c.mac) < 0 }
	if c.announceRound++; !c.held || h.holder != nil || h.rival != nil && !c.rivalSeen {
		c.announceRound = 0 // a rival that reappears may have held the VIP while partitioned
	}
	c.rivalSeen = h.rival != nil
	switch {
	case h.holder != nil:
		c.silentRounds, c.held = 0, c.held && isServiceMAC(h.holder) && !outranks(h.holder)
	case outranks(h.rival):
		c.silentRounds = 0 // the rival is about to claim it
	case !h.stalled:
		c.silentRounds++
		c.held = c.held || c.silentRounds >= claimAfterRounds
	}
}

func (c *vipClaim) shouldAnnounce() bool {
	return c.held && c.announceRound%announcePeriodRounds < announceRounds
}
