package vm

import (
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"strings"
)

// portForward forwards a host port to a guest with user networking.
type portForward struct {
	Protocol string         // tcp or udp
	Host     netip.AddrPort // IPv4 listen address on the host
	Guest    uint16         // port in the guest
}

// parsePortForward parses "tcp:127.0.0.1:8080:80": protocol, host address, host port and guest
// port.
func parsePortForward(text string) (portForward, error) {
	bad := func(why string) (portForward, error) {
		return portForward{}, fmt.Errorf("forward %q: %s; write tcp:127.0.0.1:8080:80", text, why)
	}
	parts := strings.Split(text, ":")
	if len(parts) != 4 {
		return bad("four parts are needed")
	}
	if parts[0] != "tcp" && parts[0] != "udp" {
		return bad("the protocol is tcp or udp")
	}
	address, err := netip.ParseAddr(parts[1])
	if err != nil || !address.Is4() {
		return bad("the host's address is not an IPv4 address (0.0.0.0 is all)")
	}
	host, errHost := strconv.ParseUint(parts[2], 10, 16)
	guest, errGuest := strconv.ParseUint(parts[3], 10, 16)
	if errHost != nil || errGuest != nil || host == 0 || guest == 0 {
		return bad("a port is 1 to 65535")
	}
	return portForward{parts[0], netip.AddrPortFrom(address, uint16(host)), uint16(guest)}, nil
}

// checkForwardPortFree parses a port forward and fails if its host port cannot be bound.
func checkForwardPortFree(text string) error {
	f, err := parsePortForward(text)
	if err != nil {
		return err
	}
	var bindErr error
	if f.Protocol == "udp" {
		conn, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(f.Host))
		if bindErr = err; err == nil {
			bindErr = conn.Close()
		}
	} else {
		listener, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(netip.AddrPort(f.Host)))
		if bindErr = err; err == nil {
			bindErr = listener.Close()
		}
	}
	if bindErr != nil {
		return fmt.Errorf("port %s %v of the host cannot be forwarded: %w", f.Protocol, f.Host, bindErr)
	}
	return nil
}

// SharedForward returns a port forward of s whose host port other forwards too, or "".
func (s Spec) SharedForward(other Spec) string {
	for _, text := range s.forwards() {
		mine, _ := parsePortForward(text)
		for _, otherText := range other.forwards() {
			theirs, err := parsePortForward(otherText)
			a, b := mine.Host.Addr(), theirs.Host.Addr()
			if err == nil && mine.Protocol == theirs.Protocol && mine.Host.Port() == theirs.Host.Port() && (a == b || a.IsUnspecified() || b.IsUnspecified()) {
				return text
			}
		}
	}
	return ""
}

func (s Spec) forwards() (all []string) {
	for _, nic := range s.NICs {
		all = append(all, nic.Forward...)
	}
	return all
}
