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
)

const (
	round     = time.Second / 2 // length of one ARP probe round
	failures  = 3               // consecutive failed checks that mark an instance down
	checkTime = time.Second     // for one health check
)

// ServiceState is the state of a service on this host. Here is true if this host holds the VIP.
type State struct {
	Here    bool
	Healthy []string
	Problem string
}

// RunService competes for a service's VIP and balances its connections until ctx is done. It calls
// service each round for the current configuration and passes the resulting state to report.
// Established connections survive any change that leaves the VIP settings the same.
func Keep(ctx context.Context, node string, service func() *Service, tell func(State)) {
	for ctx.Err() == nil {
		if err := keep(ctx, node, service, tell); err != nil {
			tell(State{Problem: fmt.Sprintf("node %s cannot have its address: %v", node, err)})
			select {
			case <-time.After(2 * time.Second):
			case <-ctx.Done():
			}
		}
	}
}

func keep(ctx context.Context, node string, service func() *Service, tell func(State)) error {
	place := service().Place
	s, err := spreadOpen(node, place)
	if err != nil {
		return err
	}
	defer s.close()
	if err := s.route(nil); err != nil {
		return err
	}
	var state State
	var routed []netip.AddrPort
	failed, c := map[netip.AddrPort]int{}, claim{mac: s.mac}
	for ctx.Err() == nil && service().Place == place {
		h, err := s.ask(c.announces())
		if err != nil {
			return err
		}
		if c.step(h); c.here != state.Here {
			if err := s.hold(c.here); err != nil {
				return err
			}
		}
		if state = (State{Here: c.here}); h.holder != nil && !spreadOurs(h.holder) {
			state.Problem = fmt.Sprintf("another machine has its address: %v", h.holder)
		}
		if state.Here {
			healthy, down := s.check(ctx, service(), failed)
			if !slices.Equal(healthy, routed) {
				if routed, err = healthy, s.route(healthy); err != nil {
					return err
				}
			}
			for _, one := range healthy {
				state.Healthy = append(state.Healthy, one.String())
			}
			if len(down) > 0 {
				state.Problem = "no good answer from " + strings.Join(down, ", ")
			}
		}
		tell(state)
	}
	return nil
}

// checkHealth checks all instances. An instance that has never answered gets no connections, but is
// reported down only after the usual number of failures.
func (s *space) check(ctx context.Context, service *Service, failed map[netip.AddrPort]int) (healthy []netip.AddrPort, down []string) {
	ctx, cancel := context.WithTimeout(ctx, checkTime)
	defer cancel()
	good := make([]bool, len(service.Instances))
	var all sync.WaitGroup
	for i, one := range service.Instances {
		path := service.Check
		if one.Port() != service.Instances[0].Port() { // the other ports may use TLS
			path = ""
		}
		all.Go(func() { good[i] = s.answers(ctx, one, path) })
	}
	all.Wait()
	for i, one := range service.Instances {
		if failed[one]++; good[i] {
			failed[one], s.seen[one] = 0, true
		}
		first := service.Instances[slices.IndexFunc(service.Instances, func(o netip.AddrPort) bool { return o.Addr() == one.Addr() })]
		if failed[one] >= failures || service.Check != "" && failed[first] >= failures {
			down = append(down, one.String())
		} else if s.seen[one] {
			healthy = append(healthy, one)
		}
	}
	return healthy, down
}

func (s *space) answers(ctx context.Context, instance netip.AddrPort, path string) bool {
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
	way := http.Transport{DisableKeepAlives: true, MaxResponseHeaderBytes: 64 << 10, DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil }}
	answer, err := way.RoundTrip(request)
	return err == nil && answer.Body.Close() == nil && answer.StatusCode < http.StatusBadRequest
}
