package lab

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/sys/unix"
)

// sniff opens a packet socket on one port of the bridge that connects the test hosts.
func (l *Lab) sniff(port string) (fd int, err error) {
	err = l.inSwitch(func() error {
		index, err := linkIndex(port)
		if err == nil {
			fd, err = openSniffer(index)
		}
		return err
	})
	return fd, err
}

// openSniffer opens a packet socket on one network device. The socket is bound to all protocols,
// because a bridge consumes its ports' packets before a socket for a single protocol sees them. The
// socket is created with protocol 0, which receives nothing, so that no packet of another device
// arrives before the bind.
func openSniffer(index int) (fd int, err error) {
	if fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0); err != nil {
		return -1, fmt.Errorf("open a packet socket: %w", err)
	}
	timeout := unix.Timeval{Usec: 100_000}
	err = errors.Join(
		unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &timeout),
		unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, udpFilter()),
		unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: htons(unix.ETH_P_ALL), Ifindex: index}),
	)
	if err != nil {
		_ = unix.Close(fd)
		return -1, fmt.Errorf("listen on network device %d: %w", index, err)
	}
	return fd, nil
}

// udpFilter returns a BPF program that accepts only UDP over IPv4, because replication traffic
// floods the same switch ports.
func udpFilter() *unix.SockFprog {
	load := func(code uint16, at uint32) unix.SockFilter {
		return unix.SockFilter{Code: unix.BPF_LD | unix.BPF_ABS | code, K: at}
	}
	equal := func(value uint32, otherwise uint8) unix.SockFilter {
		return unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: value, Jf: otherwise}
	}
	program := []unix.SockFilter{
		load(unix.BPF_H, 12), equal(unix.ETH_P_IP, 3),
		load(unix.BPF_B, 14+9), equal(unix.IPPROTO_UDP, 1),
		{Code: unix.BPF_RET | unix.BPF_K, K: 1 << 16},
		{Code: unix.BPF_RET | unix.BPF_K},
	}
	return &unix.SockFprog{Len: uint16(len(program)), Filter: &program[0]}
}

func htons(v uint16) uint16 { return v<<8 | v>>8 }

// recordPayload returns the UDP payload of an Ethernet frame addressed to recordPort, or nil for
// any other frame.
func recordPayload(frame []byte) []byte {
	const ethernet = 14
	if len(frame) < ethernet+20+8 || frame[12] != 8 || frame[13] != 0 || frame[ethernet]>>4 != 4 || frame[ethernet+9] != unix.IPPROTO_UDP {
		return nil
	}
	header := int(frame[ethernet]&15) * 4
	udp := frame[ethernet+header:]
	if len(udp) < 8 || int(udp[2])<<8|int(udp[3]) != recordPort {
		return nil
	}
	length := int(udp[4])<<8 | int(udp[5])
	if length < 8 || length > len(udp) {
		return nil
	}
	return udp[8:length]
}

func linkIndex(name string) (int, error) {
	link, err := net.InterfaceByName(name)
	if err != nil {
		return 0, err
	}
	return link.Index, nil
}

// GuestStatusUDPAddr returns the UDP address to which a test guest reports its progress several
// times a second.
func GuestStatusUDPAddr() string { return fmt.Sprintf("%s:%d", SwitchAddr, recordPort) }

// MeasureGuestResumeTime calls interruptGuest, which must interrupt and resume the guest on h, and
// returns when the guest resumed. The guest sends UDP status datagrams continuously, so the result
// is the arrival time of the datagram that ends the longest silence.
func (l *Lab) MeasureGuestResumeTime(ctx context.Context, h *Host, timeout time.Duration, interruptGuest func() error) (resumedAt time.Time, err error) {
	fd, err := l.sniff("p" + h.Name)
	if err != nil {
		return resumedAt, err
	}
	defer unix.Close(fd)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	last, longest, packet := time.Now(), time.Duration(0), make([]byte, 4096)
	done := make(chan error, 1)
	go func() {
		err := interruptGuest()
		if done <- err; err != nil {
			cancel() // the guest may stay silent
		}
	}()
	for ctx.Err() == nil {
		n, _, err := unix.Recvfrom(fd, packet, 0)
		if err != nil || recordPayload(packet[:n]) == nil {
			continue
		}
		now := time.Now()
		if now.Sub(last) > longest {
			resumedAt, longest = now, now.Sub(last)
		}
		last = now
		select {
		case err := <-done:
			return resumedAt, err
		default:
		}
	}
	if err := <-done; err != nil {
		return resumedAt, err
	}
	return resumedAt, fmt.Errorf("the guest on host %s says nothing: %w", h.Name, ctx.Err())
}
