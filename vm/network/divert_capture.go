package network

import (
	"errors"
	"sync"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// releasedFrameMark is the skb mark of a released frame until it has passed the diverting filter. A
// socket filter cannot read the tc_index.
const releasedFrameMark = InjectedFrameMark + 1

// captureSet keeps the socket filters of open captures in step with the diversion of their taps.
//
// A capture gets a frame before any tc filter does. On a diverted tap it must ignore the frames that
// are not released yet, or a ConnTracker would acknowledge to a client what the peer does not have.
type captureSet struct {
	mu   sync.Mutex
	open map[*packetSocket]captureFilter
}

type captureFilter struct{ all, diverted bool }

// captures covers the whole process, like the taps that it describes.
var captures = captureSet{open: map[*packetSocket]captureFilter{}}

// setFilter selects whether a socket captures all TCP segments or only a sample.
func (c *captureSet) setFilter(s *packetSocket, all bool) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	filter, known := c.open[s]
	if !known {
		_, err := netlink.LinkByName(sideTapName(s.name))
		filter.diverted = err == nil
	}
	filter.all = all
	return c.attach(s, filter)
}

func (c *captureSet) setDiverted(tap string, diverted bool) (err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for s, filter := range c.open {
		if s.name == tap {
			filter.diverted = diverted
			err = errors.Join(err, c.attach(s, filter))
		}
	}
	return err
}

func (c *captureSet) remove(s *packetSocket) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.open, s)
}

func (c *captureSet) attach(s *packetSocket, filter captureFilter) (err error) {
	const packetTypeOffset, markOffset = 0xfffff000 + 4, 0xfffff000 + 20 // see bpfRandomOffset
	program := tcpFilter(filter.all)
	if filter.diverted {
		program = append([]unix.SockFilter{
			{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: packetTypeOffset},
			{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.PACKET_OUTGOING, Jt: 3},
			{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: markOffset},
			{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: releasedFrameMark, Jt: 1},
			{Code: unix.BPF_RET | unix.BPF_K},
		}, program...)
	}
	closedErr := s.raw.Control(func(fd uintptr) {
		c.open[s] = filter
		err = unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]})
	})
	if closedErr != nil {
		delete(c.open, s)
	}
	return err
}
