package specs

import (
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"strings"
)

// PortForward forwards a host port to a guest with user networking.
type PortForward struct {
	Protocol string         // tcp or udp
	Host     netip.AddrPort // IPv4 listen address on the host
	Guest    uint16         // port in the guest
}

// ParsePortForward parses "tcp:127.0.0.1:8080:80": protocol, host address, host port and guest
// port.
func ParsePortForward(text string) (PortForward, error) {
	bad := func(why string) (PortForward, error) {
		return PortForward{}, fmt.Errorf("forward %q: %s; write tcp:127.0.0.1:8080:80", text, why)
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
	return PortForward{parts[0], netip.AddrPortFrom(address, uint16(host)), uint16(guest)}, nil
}

// SharedForward returns a port forward of s whose host port other forwards too, or "".
func (s Spec) SharedForward(other Spec) string {
	for _, text := range s.forwards() {
		mine, _ := ParsePortForward(text)
		for _, otherText := range other.forwards() {
			theirs, err := ParsePortForward(otherText)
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

// SSHEndpoint returns the HOST:PORT of the guest's SSH server, or "". A forwarded port counts only on the owner.
func (s Spec) SSHEndpoint(guestAddresses []string, onOwner bool) string {
	for _, n := range s.NICs {
		for _, text := range n.Forward {
			if f, err := ParsePortForward(text); err == nil && f.Protocol == "tcp" && f.Guest == 22 && onOwner {
				return strings.Replace(f.Host.String(), "0.0.0.0", "127.0.0.1", 1)
			}
		}
	}
	if len(guestAddresses) == 0 {
		return ""
	}
	return net.JoinHostPort(guestAddresses[0], "22")
}
