package network

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/vm/wait"
)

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
// (VIP) unless the other host holds it, and spreads connections to the VIP across the healthy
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
	transport := http.Transport{DisableKeepAlives: true, MaxResponseHeaderBytes: 64 << 10, DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil }}
	response, err := transport.RoundTrip(request)
	return err == nil && response.Body.Close() == nil && response.StatusCode < http.StatusBadRequest
}
