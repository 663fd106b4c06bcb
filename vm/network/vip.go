package network

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/vm/wait"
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
	s.Address, err = netip.ParsePrefix(vipPrefix)
	if addr := s.Address.Addr(); err != nil || !addr.Is4() || !addr.IsGlobalUnicast() || s.Address == s.Address.Masked() {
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

const (
	arpProbeInterval   = time.Second / 2 // length of one ARP probe round
	maxCheckFailures   = 3               // consecutive failed health checks after which a backend counts as down
	healthCheckTimeout = time.Second     // time limit for one health check
)

// VIPServiceState is the state of a load-balanced virtual IP on this host. Here is true if this host
// holds the address.
type VIPServiceState struct {
	Here    bool
	Healthy []string
	Problem string
}

// RunVIPService runs a load-balanced service until ctx is done. It claims the service's virtual IP
// (VIP) unless another host holds it, and spreads connections to the VIP across the healthy
// backends. About twice a second it rereads currentConfig and passes the service's state to report.
// Established connections survive a configuration change unless the VIP settings change.
func RunVIPService(ctx context.Context, nodeName string, currentConfig func() *VIPService, report func(VIPServiceState)) {
	for ctx.Err() == nil {
		if err := runServiceOnce(ctx, nodeName, currentConfig, report); err != nil {
			report(VIPServiceState{Problem: fmt.Sprintf("node %s cannot hold the service's address: %v", nodeName, err)})
			wait.Sleep(ctx, 2*time.Second)
		}
	}
}

func runServiceOnce(ctx context.Context, node string, service func() *VIPService, report func(VIPServiceState)) error {
	vip := service().VIP
	s, err := openServiceNamespace(node, vip)
	if err != nil {
		return err
	}
	defer s.close()
	if err := s.route(nil); err != nil {
		return err
	}
	var state VIPServiceState
	var routed []netip.AddrPort
	failed, c := map[netip.AddrPort]int{}, vipClaim{mac: s.mac}
	for ctx.Err() == nil && service().VIP == vip {
		h, err := s.probe(c.shouldAnnounce())
		if err != nil {
			return err
		}
		if c.step(h); c.held != state.Here {
			if err := s.setHeld(c.held); err != nil {
				return err
			}
		}
		if state = (VIPServiceState{Here: c.held}); h.holder != nil && !isServiceMAC(h.holder) {
			state.Problem = fmt.Sprintf("another machine has its address: %v", h.holder)
		}
		if state.Here {
			healthy, down := s.checkHealth(ctx, service(), failed)
			if !slices.Equal(healthy, routed) {
				if routed, err = healthy, s.route(healthy); err != nil {
					return err
				}
			}
			for _, target := range healthy {
				state.Healthy = append(state.Healthy, target.String())
			}
			if len(down) > 0 {
				state.Problem = "no good answer from " + strings.Join(down, ", ")
			}
		}
		report(state)
	}
	return nil
}

// checkHealth checks all backend instances of a service. An instance that has never answered gets
// no connections, but is reported down only after maxCheckFailures failed checks.
func (s *serviceNamespace) checkHealth(ctx context.Context, service *VIPService, failed map[netip.AddrPort]int) (healthy []netip.AddrPort, down []string) {
	ctx, cancel := context.WithTimeout(ctx, healthCheckTimeout)
	defer cancel()
	good := make([]bool, len(service.Backends))
	var all sync.WaitGroup
	for i, target := range service.Backends {
		path := service.HealthCheckPath
		if target.Port() != service.Backends[0].Port() { // send the HTTP check only to the first port, because the others may use TLS
			path = ""
		}
		all.Go(func() { good[i] = s.isHealthy(ctx, target, path) })
	}
	all.Wait()
	for i, target := range service.Backends {
		if failed[target]++; good[i] {
			failed[target], s.seen[target] = 0, true
		}
		first := service.Backends[slices.IndexFunc(service.Backends, func(o netip.AddrPort) bool { return o.Addr() == target.Addr() })]
		if failed[target] >= maxCheckFailures || service.HealthCheckPath != "" && failed[first] >= maxCheckFailures {
			down = append(down, target.String())
		} else if s.seen[target] {
			healthy = append(healthy, target)
		}
	}
	return healthy, down
}

func (s *serviceNamespace) isHealthy(ctx context.Context, instance netip.AddrPort, path string) bool {
	var conn net.Conn
	if s.inside(func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, "tcp4", instance.String())
		return err
	}) != nil {
		return false
	}
	defer conn.Close()
	if path == "" {
		return true
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+instance.String()+path, nil)
	if err != nil {
		return false
	}
	transport := http.Transport{
		DisableKeepAlives: true, MaxResponseHeaderBytes: 64 << 10,
		DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil },
	}
	response, err := transport.RoundTrip(request)
	return err == nil && response.Body.Close() == nil && response.StatusCode < http.StatusBadRequest
}

const (
	claimAfterRounds     = 3  // consecutive unanswered ARP probes after which this host takes the VIP
	announceRounds       = 6  // number of ARP probe rounds in each burst of gratuitous ARP
	announcePeriodRounds = 30 // number of ARP probe rounds from one burst to the next
)

// serviceMACPrefix starts the MAC address of every network namespace that vmctl creates for a
// virtual IP.
var serviceMACPrefix = []byte{0x52, 0x56}

func isServiceMAC(mac net.HardwareAddr) bool { return bytes.HasPrefix(mac, serviceMACPrefix) }

// probeResult is what one round of ARP probes for a virtual IP (VIP) observed.
type probeResult struct {
	holder  net.HardwareAddr // another machine that holds the VIP
	rival   net.HardwareAddr // another host that is probing for the VIP
	stalled bool             // this process stalled and may have missed replies
}

// vipClaim decides whether this host holds a service's virtual IP (VIP). If two hosts claim the
// VIP, the one with the lower MAC address wins.
type vipClaim struct {
	mac           net.HardwareAddr
	held          bool
	silentRounds  int  // consecutive ARP probe rounds in which nobody answered for the VIP
	announceRound int  // position in the schedule of gratuitous ARP, in probe rounds; 0 starts a new burst
	rivalSeen     bool // another host was probing for the VIP in the last round
}

func (c *vipClaim) step(h probeResult) {
	outranks := func(other net.HardwareAddr) bool { return other != nil && bytes.Compare(other, c.mac) < 0 }
	if c.announceRound++; !c.held || h.holder != nil || h.rival != nil && !c.rivalSeen {
		c.announceRound = 0 // send gratuitous ARP again, because clients may have cached another host's MAC address for the VIP
	}
	c.rivalSeen = h.rival != nil
	switch {
	case h.holder != nil:
		c.silentRounds, c.held = 0, c.held && isServiceMAC(h.holder) && !outranks(h.holder)
	case outranks(h.rival):
		c.silentRounds = 0 // the other host has the lower MAC address and is about to take the VIP
	case !h.stalled:
		c.silentRounds++
		c.held = c.held || c.silentRounds >= claimAfterRounds
	}
}

func (c *vipClaim) shouldAnnounce() bool {
	return c.held && c.announceRound%announcePeriodRounds < announceRounds
}
