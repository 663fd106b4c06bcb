package lab

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// EthernetFrame is an Ethernet frame as it leaves a guest's NIC.
type EthernetFrame struct {
	VLAN      int // 0 if untagged
	EtherType int
	Payload   []byte // the bytes after the EtherType
}

// FrameCapture captures the frames that leave a guest's NIC.
type FrameCapture struct{ fd int }

// CaptureFrames starts capturing on the NIC of the only guest on a host's bridge.
func CaptureFrames(ctx context.Context, h *Host, bridge string) (*FrameCapture, error) {
	out, err := exec.CommandContext(ctx, "ip", "-n", h.ns, "-o", "link", "show", "master", bridge).Output()
	if err != nil {
		return nil, fmt.Errorf("list the cards on %s: %w", bridge, err)
	}
	fields := strings.Fields(string(out))
	if len(fields) < 2 {
		return nil, fmt.Errorf("no card is on %s", bridge)
	}
	name, _, _ := strings.Cut(strings.TrimSuffix(fields[1], ":"), "@")
	f := &FrameCapture{fd: -1}
	err = inNamespace(h.ns, func() error {
		index, err := linkIndex(name)
		if err != nil {
			return err
		}
		if f.fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0); err != nil {
			return fmt.Errorf("open a packet socket: %w", err)
		}
		timeout := unix.Timeval{Usec: 100_000}
		return errors.Join(
			unix.SetsockoptTimeval(f.fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &timeout),
			unix.SetsockoptInt(f.fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 32<<20),
			unix.SetsockoptInt(f.fd, unix.SOL_PACKET, unix.PACKET_AUXDATA, 1), // the kernel strips VLAN tags
			unix.Bind(f.fd, &unix.SockaddrLinklayer{Protocol: htons(unix.ETH_P_ALL), Ifindex: index}),
		)
	})
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// NextFrame waits for the next frame with the given EtherType. It returns false on timeout.
func (f *FrameCapture) NextFrame(etherType int, timeout time.Duration) (captured EthernetFrame, ok bool) {
	data, aux := make([]byte, 64<<10), make([]byte, 256)
	for began := time.Now(); time.Since(began) < timeout; {
		n, length, _, _, err := unix.Recvmsg(f.fd, data, aux, 0)
		if err != nil || n < 14 {
			continue // receive timeout or short frame
		}
		frame := EthernetFrame{EtherType: int(binary.BigEndian.Uint16(data[12:])), Payload: data[14:n], VLAN: vlanTag(aux[:length])}
		if frame.EtherType == etherType {
			return frame, true
		}
	}
	return EthernetFrame{}, false
}

// vlanTag returns the VLAN tag from a struct tpacket_auxdata control message, or 0.
func vlanTag(aux []byte) int {
	messages, err := unix.ParseSocketControlMessage(aux)
	if err != nil {
		return 0
	}
	for _, m := range messages {
		if m.Header.Level == unix.SOL_PACKET && m.Header.Type == unix.PACKET_AUXDATA && len(m.Data) >= 20 {
			if binary.NativeEndian.Uint32(m.Data)&unix.TP_STATUS_VLAN_VALID != 0 {
				return int(binary.NativeEndian.Uint16(m.Data[16:]))
			}
		}
	}
	return 0
}

// Close stops the capture.
func (f *FrameCapture) Close() error {
	if f.fd < 0 {
		return nil
	}
	return unix.Close(f.fd)
}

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
