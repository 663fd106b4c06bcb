package network

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"syscall"
	"time"

	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"
)

// Probe reports whether target answers through a bridge within timeout. It sends an ICMP echo request.
// If the host has no IPv4 address on the bridge, it sends an ARP probe instead, which needs none.
// An error means that the probe could not be made, and says nothing about the uplink.
func Probe(ctx context.Context, bridge string, target netip.Addr, timeout time.Duration) (answered bool, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("probe %s through %s: %w", target, bridge, err)
		}
	}()
	device, err := net.InterfaceByName(bridge)
	if err != nil {
		return false, err
	}
	addrs, err := device.Addrs()
	if err != nil {
		return false, err
	}
	hasIPv4 := slices.ContainsFunc(addrs, func(a net.Addr) bool { n, ok := a.(*net.IPNet); return ok && n.IP.To4() != nil })
	if target.Is4() && !hasIPv4 {
		return probeARP(device, target, time.Now().Add(timeout))
	}
	return probeEcho(ctx, bridge, target, time.Now().Add(timeout))
}

func probeEcho(ctx context.Context, bridge string, target netip.Addr, deadline time.Time) (bool, error) {
	network, request, reply := "ip4:1", icmp.Type(ipv4.ICMPTypeEcho), icmp.Type(ipv4.ICMPTypeEchoReply)
	if target.Is6() {
		network, request, reply = "ip6:58", ipv6.ICMPTypeEchoRequest, ipv6.ICMPTypeEchoReply
	}
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) error {
		var bindErr error
		err := raw.Control(func(fd uintptr) { bindErr = unix.BindToDevice(int(fd), bridge) })
		return errors.Join(err, bindErr)
	}}
	conn, err := config.ListenPacket(ctx, network, "")
	if err != nil {
		return false, err
	}
	defer conn.Close()
	nonce := []byte(rand.Text())
	packet, err := (&icmp.Message{Type: request, Body: &icmp.Echo{ID: os.Getpid() & 0xffff, Data: nonce}}).Marshal(nil)
	if err = errors.Join(err, conn.SetDeadline(deadline)); err != nil {
		return false, err
	}
	if _, err := conn.WriteTo(packet, &net.IPAddr{IP: target.AsSlice(), Zone: bridge}); err != nil {
		return false, nil // there is no route, as when the bridge has no carrier
	}
	for buffer := make([]byte, 256); ; {
		n, _, err := conn.ReadFrom(buffer)
		if err != nil {
			return false, nil
		}
		if message, err := icmp.ParseMessage(reply.Protocol(), buffer[:n]); err == nil && message.Type == reply && bytes.HasSuffix(buffer[:n], nonce) {
			return true, nil
		}
	}
}

func probeARP(device *net.Interface, target netip.Addr, deadline time.Time) (bool, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return false, err
	}
	socket := os.NewFile(uintptr(fd), "ARP")
	defer socket.Close()
	if err := errors.Join(bindARP(fd, device.Index), socket.SetDeadline(deadline)); err != nil {
		return false, err
	}
	if _, err := socket.Write(arpRequest(device.HardwareAddr, make([]byte, 4), target.AsSlice())); err != nil {
		return false, nil // the bridge is down
	}
	for frame := make([]byte, 64); ; {
		n, err := socket.Read(frame)
		if err != nil {
			return false, nil
		}
		if n >= 42 && bytes.Equal(frame[28:32], target.AsSlice()) { // the sender's address
			return true, nil
		}
	}
}

// bindARP makes a packet socket receive the ARP frames of one interface.
func bindARP(fd, interfaceIndex int) error {
	return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: binary.NativeEndian.Uint16([]byte{8, 6}), Ifindex: interfaceIndex})
}

// arpRequest returns a broadcast frame that asks who has the IPv4 address target.
func arpRequest(mac net.HardwareAddr, sender, target []byte) []byte {
	return slices.Concat(bytes.Repeat([]byte{0xff}, 6), mac, []byte{8, 6, 0, 1, 8, 0, 6, 4, 0, 1}, mac, sender, make([]byte, 6), target)
}
