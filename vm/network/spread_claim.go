package network

import (
	"bytes"
	"net"
)

const (
	silences    = 3  // consecutive unanswered rounds before the VIP is claimed
	loud        = 6  // rounds in each burst of gratuitous ARP
	spreadAgain = 30 // rounds from one burst to the next
)

// serviceMACPrefix is the prefix of the MAC addresses of service namespaces.
var maker = []byte{0x52, 0x56}

func spreadOurs(mac net.HardwareAddr) bool { return bytes.HasPrefix(mac, maker) }

// probeResult is what one round of ARP probing observed.
type heard struct {
	holder net.HardwareAddr // another machine that holds the VIP
	rival  net.HardwareAddr // another host that is probing for the VIP
	late   bool             // this process stalled and may have missed replies
}

// vipClaim decides whether this host holds the VIP. Between two hosts, the lower MAC address wins.
type claim struct {
	mac    net.HardwareAddr
	here   bool
	silent int  // consecutive rounds without a holder
	told   int  // rounds since clients may have learned another holder
	rival  bool // a rival was seen in the last round
}

func (c *claim) step(h heard) {
	first := func(other net.HardwareAddr) bool { return other != nil && bytes.Compare(other, c.mac) < 0 }
	if c.told++; !c.here || h.holder != nil || h.rival != nil && !c.rival {
		c.told = 0 // a rival that reappears may have held the VIP while partitioned
	}
	c.rival = h.rival != nil
	switch {
	case h.holder != nil:
		c.silent, c.here = 0, c.here && spreadOurs(h.holder) && !first(h.holder)
	case first(h.rival):
		c.silent = 0 // the rival is about to claim it
	case !h.late:
		c.silent++
		c.here = c.here || c.silent >= silences
	}
}

func (c *claim) announces() bool { return c.here && c.told%spreadAgain < loud }
