package transport

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"
)

// Default listening ports of a node and a witness.
const (
	NodePort    = "7440"
	WitnessPort = "7441"
)

// CheckAddr validates a user-supplied host:port address. If the port is missing, the error suggests
// defaultPort.
func CheckAddr(addr, defaultPort string) error {
	name, port, err := net.SplitHostPort(addr)
	number, portErr := strconv.ParseUint(port, 10, 16)
	if err == nil && portErr == nil && number != 0 {
		return checkHost(name)
	}
	host := strings.Trim(strings.TrimSuffix(addr, ":"), "[]")
	if ip, last, ok := splitBareIPv6(addr); ok {
		return fmt.Errorf("%q: an IPv6 address must be in brackets before its port: write %s", addr, net.JoinHostPort(ip, last))
	}
	_, ipErr := netip.ParseAddr(host)
	var addrErr *net.AddrError
	missing := port == "" && errors.As(err, &addrErr) && addrErr.Err == "missing port in address" || err == nil && port == "" && host != ""
	if ipErr == nil || missing && strings.Trim(host, "0123456789") != "" {
		return fmt.Errorf("%q has no port: write %s", addr, net.JoinHostPort(host, defaultPort))
	}
	return fmt.Errorf("%q is not ADDR:PORT with a port of 1 to 65535", addr)
}

// splitBareIPv6 splits an IPv6 address from a port that was appended without brackets. It
// recognizes only the default ports; any other final group is treated as part of the address.
func splitBareIPv6(addr string) (ip, port string, ok bool) {
	i := strings.LastIndexByte(addr, ':')
	if i < 0 || addr[i+1:] != NodePort && addr[i+1:] != WitnessPort {
		return "", "", false
	}
	found, err := netip.ParseAddr(addr[:i])
	return addr[:i], addr[i+1:], err == nil && found.Is6()
}

// hostNamePattern matches valid host names. The last label of a dotted name must not start with a
// digit, since such a name is a mistyped IP address.
var hostNamePattern = regexp.MustCompile(`^([A-Za-z0-9_-]+\.)*[A-Za-z][A-Za-z0-9_-]*\.?$|^[A-Za-z0-9_-]*[A-Za-z][A-Za-z0-9_-]*$`)

func checkHost(host string) error {
	ip, err := netip.ParseAddr(host)
	if err == nil && ip.Is6() && ip.IsLinkLocalUnicast() && ip.Zone() == "" {
		return fmt.Errorf("%s is a link-local address: name the interface, as in %s%%eth0, or use another address", host, host)
	}
	if err == nil || host == "" || hostNamePattern.MatchString(host) {
		return nil
	}
	return fmt.Errorf("%q is neither an address, such as 192.168.1.10, nor a host name", host)
}

// DialableAddr replaces the wildcard host of a listen address with this host's address on the default route, or else
// with the first global address of an interface that has a carrier.
func DialableAddr(listen string) string {
	if !HasWildcardHost(listen) {
		return listen
	}
	_, port, _ := net.SplitHostPort(listen)
	if conn, err := net.Dial("udp", "192.0.2.1:9"); err == nil { // only looks the route up, and sends nothing
		defer conn.Close()
		return net.JoinHostPort(conn.LocalAddr().(*net.UDPAddr).IP.String(), port)
	}
	interfaces, _ := net.Interfaces()
	for _, link := range interfaces {
		addrs, _ := link.Addrs()
		for _, addr := range addrs {
			if network, ok := addr.(*net.IPNet); ok && network.IP.IsGlobalUnicast() && link.Flags&net.FlagRunning != 0 {
				return net.JoinHostPort(network.IP.String(), port)
			}
		}
	}
	return listen
}

// Path is one address at which a node can be reached. A node lists its paths in order of preference.
type Path struct {
	Addr string `msgpack:"addr"`
	// HeartbeatOnly keeps replication and other bulk data off this path.
	HeartbeatOnly bool `msgpack:"heartbeat_only,omitempty"`
}

// MaxPaths limits the addresses of one node. Each costs a connection and five heartbeats a second.
const MaxPaths = 8

// AddrList is a comma-separated list of ADDR:PORT addresses. In YAML it can also be a sequence.
type AddrList string

// UnmarshalYAML accepts a string or a sequence of strings.
func (l *AddrList) UnmarshalYAML(node *yaml.Node) error {
	if node.Kind != yaml.SequenceNode {
		return node.Decode((*string)(l))
	}
	var addrs []string
	err := node.Decode(&addrs)
	*l = AddrList(strings.Join(addrs, ","))
	return err
}

// Addrs returns the addresses in their order.
func (l AddrList) Addrs() (addrs []string) {
	if l == "" {
		return nil
	}
	for addr := range strings.SplitSeq(string(l), ",") {
		addrs = append(addrs, strings.TrimSpace(addr))
	}
	return addrs
}

// First returns the preferred address, or "" if the list is empty.
func (l AddrList) First() string {
	first, _, _ := strings.Cut(string(l), ",")
	return strings.TrimSpace(first)
}

// Last returns the least preferred address, or "" if the list is empty.
func (l AddrList) Last() string {
	return strings.TrimSpace(string(l[strings.LastIndex(string(l), ",")+1:]))
}

// Check validates a user-supplied list of a node's addresses.
func (l AddrList) Check() error {
	addrs := l.Addrs()
	if len(addrs) > MaxPaths {
		return fmt.Errorf("it has %d addresses, but the limit is %d", len(addrs), MaxPaths)
	}
	for i, addr := range addrs {
		if err := CheckAddr(addr, NodePort); err != nil {
			return err
		}
		if slices.Contains(addrs[:i], addr) {
			return fmt.Errorf("%s is listed twice", addr)
		}
		if len(addrs) > 1 && HasWildcardHost(addr) {
			return fmt.Errorf("%s stands for every address of this host, so it cannot be part of a list: name the address of each path", addr)
		}
	}
	return nil
}

// Paths returns one path for each advertised address. heartbeatOnly names the addresses that must
// not carry replication.
func Paths(advertised, heartbeatOnly AddrList) ([]Path, error) {
	var paths []Path
	for _, addr := range advertised.Addrs() {
		paths = append(paths, Path{Addr: addr})
	}
	for _, addr := range heartbeatOnly.Addrs() {
		i := slices.IndexFunc(paths, func(p Path) bool { return p.Addr == addr })
		if i < 0 {
			return nil, fmt.Errorf("%s is not one of this node's addresses (%s)", addr, strings.Join(advertised.Addrs(), ", "))
		}
		paths[i].HeartbeatOnly = true
	}
	if len(paths) > 0 && !slices.ContainsFunc(paths, func(p Path) bool { return !p.HeartbeatOnly }) {
		return nil, errors.New("it names every address of this node, but replication needs one")
	}
	return paths, nil
}

// HasWildcardHost reports whether the host of addr is empty or unspecified, such as 0.0.0.0.
func HasWildcardHost(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	ip := net.ParseIP(host)
	return err == nil && (host == "" || ip != nil && ip.IsUnspecified())
}

// IsSameHost reports whether two addresses have the same IP address or host name. Loopback addresses stand for different hosts.
func IsSameHost(addr, other string) bool {
	host, _, err := net.SplitHostPort(addr)
	otherHost, _, _ := net.SplitHostPort(other)
	return err == nil && host == otherHost && !net.ParseIP(host).IsLoopback()
}
