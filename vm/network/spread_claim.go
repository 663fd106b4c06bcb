package network

import (
	"bytes"
	"net"
)

const (
	silences    = 3  // rounds in a row, after which the address is nobody's
	loud        = 6  // rounds in which the network is told where the address is
	spreadAgain = 30 // rounds after which it is told anew
)

// maker begins the MAC addresses of services.
var maker = []byte{0x52, 0x56}

func spreadOurs(mac net.HardwareAddr) bool { return bytes.HasPrefix(mac, maker) }

// heard is what the network said in a round.
type heard struct {
	holder net.HardwareAddr // another one that has the address
	rival  net.HardwareAddr // another host that asks for it
	late   bool             // this process stood still, and may have missed them
}

// claim decides whether this host has the address. Of two hosts the lower MAC address goes first.
type claim struct {
	mac    net.HardwareAddr
	here   bool
	silent int  // rounds in which nobody had it
	told   int  // rounds since clients may have heard of another holder
	rival  bool // one was heard in the last round
}

func (c *claim) step(h heard) {
	first := func(other net.HardwareAddr) bool { return other != nil && bytes.Compare(other, c.mac) < 0 }
	if c.told++; !c.here || h.holder != nil || h.rival != nil && !c.rival {
		c.told = 0 // one that is heard again may have had it where it was
	}
	c.rival = h.rival != nil
	switch {
	case h.holder != nil:
		c.silent, c.here = 0, c.here && spreadOurs(h.holder) && !first(h.holder)
	case first(h.rival):
		c.silent = 0 // it is about to take it
	case !h.late:
		c.silent++
		c.here = c.here || c.silent >= silences
	}
}

func (c *claim) announces() bool { return c.here && c.told%spreadAgain < loud }
