package balance

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/peerapi"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// alarmService is raised while a backend is down or this node cannot take a service's address.
const alarmService = "service-degraded"

const maxServices = 32

func parseService(s api.LoadBalancedService) (network.VIPService, error) {
	return network.ParseVIPService(s.Bridge, s.Address, s.Gateway, s.Check, s.Ports, s.To)
}

// SetService adds a load-balanced service, or replaces the service with the same name.
func (b *Balancer) SetService(_ context.Context, s api.LoadBalancedService) (api.LoadBalancedService, error) {
	s.Node, s.Healthy, s.Problem = "", nil, ""
	parsed, err := parseService(s)
	if specs.CheckGuestName(s.Name) != nil {
		err = errors.New("use a name of a-z, 0-9, '-' and '.'")
	}
	if err = cmp.Or(err, network.CheckBridgeExists(s.Bridge)); err != nil {
		return s, api.Errorf(api.Usage, "service %q: %v", s.Name, err)
	}
	all, err := userSettings[api.LoadBalancedService](b, records.KindService).All()
	if delete(all, s.Name); err != nil || len(all) >= maxServices {
		return s, cmp.Or(err, error(api.Errorf(api.Conflict, "the limit of %d services is reached", maxServices)))
	}
	for _, other := range all {
		if o, _ := parseService(other); o.Address.Addr() == parsed.Address.Addr() {
			return s, api.Errorf(api.Conflict, "service %s: %s has that address", s.Name, other.Name).WithHint("One service may have several ports.")
		}
	}
	return s, userSettings[api.LoadBalancedService](b, records.KindService).Set(s.Name, &s)
}

// RemoveService removes the named load-balanced service.
func (b *Balancer) RemoveService(_ context.Context, name string) error {
	if all, err := userSettings[api.LoadBalancedService](b, records.KindService).All(); err == nil && all[name].Name == "" {
		return api.Errorf(api.NotFound, "no service is named %q", name).WithHint("`vmctl balance service ls` lists them.")
	}
	return userSettings[api.LoadBalancedService](b, records.KindService).Set(name, nil)
}

// Services lists the load-balanced services. If localOnly is set, it does not ask the other nodes.
func (b *Balancer) Services(ctx context.Context, localOnly bool) ([]api.LoadBalancedService, error) {
	all, err := userSettings[api.LoadBalancedService](b, records.KindService).All()
	var remote []api.LoadBalancedService
	if !localOnly && len(all) > 0 {
		peerCtx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		remote = slices.Concat(cluster.AskAll(b.Peers.Reachable(), func(node string) ([]api.LoadBalancedService, error) {
			return api.LoadClient{Client: peerapi.Client(b.Peers, node)}.Services(peerCtx)
		})...) // on failure, a service that runs on another node is shown without a node
	}
	list := []api.LoadBalancedService{}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		s := all[name]
		stored, _ := b.states.Load(name)
		state, _ := stored.(network.VIPServiceState)
		if s.Healthy, s.Problem = state.Healthy, state.Problem; state.Here {
			s.Node = b.Node
		} else if i := slices.IndexFunc(remote, func(o api.LoadBalancedService) bool { return o.Name == name && o.Node != "" }); i >= 0 {
			s = remote[i]
		}
		list = append(list, s)
	}
	return list, err
}

// RunLoadBalancedServices runs this node's side of every load-balanced service until ctx is done.
func (b *Balancer) RunLoadBalancedServices(ctx context.Context) {
	type runner struct {
		current *atomic.Pointer[network.VIPService]
		stop    func()
	}
	running := map[string]runner{}
	task.Every(ctx, time.Second, func() {
		all, err := b.Services(ctx, true)
		if err != nil {
			return
		}
		if !b.Peers.IsTrusted() {
			all = nil
		}
		for name, k := range running {
			if !slices.ContainsFunc(all, func(s api.LoadBalancedService) bool { return s.Name == name }) {
				k.stop()
				delete(running, name)
				b.states.Delete(name)
			}
		}
		var problems []string
		for _, s := range all {
			parsed, err := parseService(s)
			if k, ok := running[s.Name]; err != nil {
				s.Problem = err.Error()
			} else if ok {
				k.current.Store(&parsed)
			} else {
				current := new(atomic.Pointer[network.VIPService])
				current.Store(&parsed)
				running[s.Name] = runner{current, task.Start(ctx, func(ctx context.Context) {
					network.RunVIPService(ctx, b.Node, current.Load, func(state network.VIPServiceState) { b.states.Store(s.Name, state) })
				})}
			}
			if s.Problem != "" {
				problems = append(problems, fmt.Sprintf("service %s: %s", s.Name, s.Problem))
			}
		}
		b.Alarms.RaiseOrClear(alarmService, "", len(problems) > 0, strings.Join(problems, "; "))
	})
	for _, k := range running {
		k.stop()
	}
}
