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

// ARPProbe continuously sends ARP requests for one IP address on the test network and records the
// MAC addresses that reply.
type ARPProbe struct {
	socket *os.File
	done   chan struct{}

	mu         sync.Mutex
	responders []string
	lastReply  time.Time
}

// StartARPProbe starts sending ARP requests for the given IP address.
func StartARPProbe(l *Lab, targetIP string) (*ARPProbe, error) {
	p := &ARPProbe{done: make(chan struct{}), lastReply: time.Now()}
	var iface *net.Interface
	err := l.inSwitch(func() (err error) {
		if iface, err = net.InterfaceByName("sw0"); err != nil {
			return err
		}
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
		if err != nil {
			return err
		}
		p.socket = os.NewFile(uintptr(fd), "ARP")
		return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: binary.NativeEndian.Uint16([]byte{8, 6}), Ifindex: iface.Index})
	})
	if err != nil {
		_ = p.socket.Close()
		return nil, err
	}
	go p.run(iface.HardwareAddr, net.ParseIP(targetIP).To4())
	return p, nil
}

func (p *ARPProbe) run(ownMAC net.HardwareAddr, addr net.IP) {
	defer close(p.done)
	request := slices.Concat[[]byte](bytes.Repeat([]byte{0xff}, 6), ownMAC, []byte{8, 6, 0, 1, 8, 0, 6, 4, 0, 1}, ownMAC, make([]byte, 10), addr)
	for frame := make([]byte, 64); p.socket.SetReadDeadline(time.Now().Add(50*time.Millisecond)) == nil; {
		for _, err := p.socket.Write(request); err == nil; {
			var n int
			if n, err = p.socket.Read(frame); n < 42 || !addr.Equal(frame[28:32]) {
				continue
			}
			sender := net.HardwareAddr(frame[22:28]).String()
			p.mu.Lock()
			p.responders, p.lastReply = slices.Compact(append(p.responders, sender)), time.Now()
			p.mu.Unlock()
		}
	}
}

// ResponderMACs returns the MAC addresses that have replied, in order, with consecutive duplicates
// removed.
func (p *ARPProbe) ResponderMACs() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.responders)
}

// SinceLastReply returns the time since the last reply, or since the start if there was none.
func (p *ARPProbe) SinceLastReply() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Since(p.lastReply)
}

// Close stops the probe.
func (p *ARPProbe) Close() {
	_ = p.socket.Close()
	<-p.done
}
