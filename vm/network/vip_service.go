package network

import (
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"
)

const maxInstances = 32 // limit on a service's backends; each pair of address and port counts as one

// VIP is the virtual IP of a service and its attachment to the network.
type VIP struct {
	Bridge  string
	Address netip.Prefix
	Gateway netip.Addr // zero if there is no gateway
}

// VIPService is a virtual IP and the backend instances across which its TCP connections are
// balanced.
type VIPService struct {
	VIP
	Backends        []netip.AddrPort
	HealthCheckPath string // HTTP path of the health check; if empty, a TCP connect suffices
}

// ParseVIPService validates a service as users specify it. Each address in backendIPs becomes one
// instance per port.
func ParseVIPService(bridge, vipPrefix, gateway, healthCheckPath string, ports []int, backendIPs []string) (s VIPService, err error) {
	s.Bridge, s.HealthCheckPath = bridge, healthCheckPath
	if s.Address, err = netip.ParsePrefix(vipPrefix); err != nil || !s.Address.Addr().Is4() || !s.Address.Addr().IsGlobalUnicast() || s.Address == s.Address.Masked() {
		return s, fmt.Errorf("address %q: use an IPv4 address with a prefix length, such as 192.168.1.80/24", vipPrefix)
	}
	parseOnLink := func(option, text string) (netip.Addr, error) {
		addr, err := netip.ParseAddr(text)
		if err != nil || !s.Address.Contains(addr) || addr == s.Address.Addr() {
			return addr, fmt.Errorf("%s %q: use another address of the network %v, without a port", option, text, s.Address.Masked())
		}
		return addr, nil
	}
	if s.Gateway, err = parseOnLink("gateway", gateway); gateway != "" && err != nil {
		return s, err
	}
	if _, err := url.ParseRequestURI(healthCheckPath); healthCheckPath != "" && (err != nil || !strings.HasPrefix(healthCheckPath, "/")) {
		return s, fmt.Errorf("check %q: use a path, such as /health", healthCheckPath)
	}
	if n := len(ports) * len(backendIPs); n == 0 || n > maxInstances || bridge == "" {
		return s, fmt.Errorf("a service needs a bridge, a port and an instance; ports times instances may be %d at most", maxInstances)
	}
	for _, port := range ports {
		for _, text := range backendIPs {
			addr, err := parseOnLink("to", text)
			if port < 1 || port > 65535 {
				err = errors.Join(err, fmt.Errorf("port %d: use 1 to 65535", port))
			}
			if err != nil {
				return s, err
			}
			if instance := netip.AddrPortFrom(addr, uint16(port)); !slices.Contains(s.Backends, instance) {
				s.Backends = append(s.Backends, instance)
			}
		}
	}
	return s, nil
}
