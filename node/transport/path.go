package transport

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
)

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
