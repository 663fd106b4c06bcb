package lab

import (
	"bytes"
	"encoding/binary"
	"net"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// ARPProbe continuously sends ARP requests for one IP address on the switch and records who
// replies.
type Holders struct {
	socket *os.File
	done   chan struct{}

	mu    sync.Mutex
	turns []string
	last  time.Time
}

// StartARPProbe starts probing addr.
func HearHolders(l *Lab, addr string) (*Holders, error) {
	h := &Holders{done: make(chan struct{}), last: time.Now()}
	var card *net.Interface
	err := l.inSwitch(func() (err error) {
		if card, err = net.InterfaceByName("sw0"); err != nil {
			return err
		}
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
		if err != nil {
			return err
		}
		h.socket = os.NewFile(uintptr(fd), "ARP")
		return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: binary.NativeEndian.Uint16([]byte{8, 6}), Ifindex: card.Index})
	})
	if err != nil {
		_ = h.socket.Close()
		return nil, err
	}
	go h.ask(card.HardwareAddr, net.ParseIP(addr).To4())
	return h, nil
}

func (h *Holders) ask(own net.HardwareAddr, addr net.IP) {
	defer close(h.done)
	question := slices.Concat[[]byte](bytes.Repeat([]byte{0xff}, 6), own, []byte{8, 6, 0, 1, 8, 0, 6, 4, 0, 1}, own, make([]byte, 10), addr)
	for frame := make([]byte, 64); h.socket.SetReadDeadline(time.Now().Add(50*time.Millisecond)) == nil; {
		for _, err := h.socket.Write(question); err == nil; {
			var n int
			if n, err = h.socket.Read(frame); n < 42 || !addr.Equal(frame[28:32]) {
				continue
			}
			who := net.HardwareAddr(frame[22:28]).String()
			h.mu.Lock()
			h.turns, h.last = slices.Compact(append(h.turns, who)), time.Now()
			h.mu.Unlock()
		}
	}
}

// Responders returns the MAC addresses that have replied, in order, with consecutive duplicates
// removed.
func (h *Holders) Turns() []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.turns)
}

// SinceLastReply returns the time since the last reply, or since the start if there was none.
func (h *Holders) Silent() time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	return time.Since(h.last)
}

// Close stops the probe.
func (h *Holders) Close() {
	_ = h.socket.Close()
	<-h.done
}
