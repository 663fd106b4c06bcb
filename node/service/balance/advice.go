package balance

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/service/status"
	"vmctl/node/service/topology"
	"vmctl/node/task"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// Balancer balances guests between the hosts and runs load-balanced services. It implements api.Balancer.
type Balancer struct {
	service.Base
	db         *store.DB
	agent      *api.Client // a client of this node's API
	thresholds func() scheduler.LoadBalancingThresholds
	capacity   *capacity.Service
	topology   *topology.Service
	status     *status.Service

	states sync.Map // network.VIPServiceState by service name
}

// New returns a Balancer.
func New(base service.Base, db *store.DB, agent *api.Client, thresholds func() scheduler.LoadBalancingThresholds,
	capacity *capacity.Service, topology *topology.Service, status *status.Service,
) *Balancer {
	return &Balancer{Base: base, db: db, agent: agent, thresholds: thresholds, capacity: capacity, topology: topology, status: status}
}

func sharedSettings[T any](b *Balancer, kind string) records.Settings[T] {
	return records.NewSharedSettings[T](b.db, kind, b.Peers.TriggerSync)
}

func userSettings[T any](b *Balancer, kind string) records.UserSettings[T] {
	return records.NewUserSettings[T](b.db, kind, b.Peers)
}

func (b *Balancer) isAuto() bool {
	all, _ := userSettings[bool](b, records.KindBalance).All()
	return all["auto"]
}

// SetAuto turns automatic load balancing on or off.
func (b *Balancer) SetAuto(ctx context.Context, enabled bool) (api.BalanceRecommendation, error) {
	if err := userSettings[bool](b, records.KindBalance).Set("auto", &enabled); err != nil {
		return api.BalanceRecommendation{}, err
	}
	return b.Balance(ctx)
}

// Balance returns the current recommendation of which guest to migrate, if any. It migrates
// nothing.
func (b *Balancer) Balance(ctx context.Context) (api.BalanceRecommendation, error) {
	return b.advise(ctx, time.Second)
}

// advise returns the balancing recommendation. If the load history has no usable data, it samples
// the load for sampleTime.
func (b *Balancer) advise(ctx context.Context, sampleTime time.Duration) (api.BalanceRecommendation, error) {
	out := api.BalanceRecommendation{Auto: b.isAuto(), Hosts: []api.BalanceHostUtilization{}}
	status, err := b.status.Status(ctx)
	if err != nil {
		return out, err
	}
	if out.Reason = b.blockedReason(status); out.Reason != "" {
		return out, nil
	}
	pairs, seconds, err := b.measure(ctx, status, sampleTime)
	if err != nil {
		return out, fmt.Errorf("measure the load of the hosts: %w", err)
	}
	best, advice := scheduler.ChooseMigrationAmong(pairs, time.Now())
	pair, capacity := pairs[best], b.capacity.Input()
	out.Seconds, out.Reason, out.Stay = seconds, advice.Reason, advice.StayReasons
	if advice.Guest >= 0 {
		g := pair.Guests[advice.Guest]
		out.VM, out.To, out.Bytes = g.Name, pair.Hosts[1-g.Host].Name, int64(g.CopyBytes)
		capacity = withOwner(capacity, out.VM, out.To)
	}
	hosts := pair.Hosts[:]
	for _, p := range pairs {
		for _, h := range p.Hosts {
			if !slices.Contains(hosts, h) {
				hosts = append(hosts, h)
			}
		}
	}
	for i, h := range hosts {
		need, fits := capacity.GuestsFitIfPeerFails(h.Name)
		after := h.Used
		if i < len(pair.Hosts) {
			after = advice.HostsAfterMigration[i].Used
		}
		out.Hosts = append(out.Hosts, api.BalanceHostUtilization{
			Name: h.Name, CPU: h.Used.CPU / h.Capacity.CPU, Memory: h.Used.Memory / h.Capacity.Memory,
			CPUAfter: after.CPU / h.Capacity.CPU, MemoryAfter: after.Memory / h.Capacity.Memory,
			NeededBytes: int64(need.Memory), MemoryBytes: int64(capacity.Host(h.Name).Capacity.Memory), Fits: fits != nil && *fits,
		})
	}
	return out, nil
}

// blockedReason returns why no guest can be migrated regardless of load, or "".
func (b *Balancer) blockedReason(status api.Status) string {
	peers, isAlone := b.Peers.Names(), len(b.Peers.Reachable()) == 0
	switch {
	case status.Cluster == nil || len(status.Cluster.Members) < 2:
		return "this node has no partner"
	case isAlone && len(peers) == 1:
		return "node " + peers[0] + " does not answer"
	case isAlone:
		return "no other node answers"
	case status.Node.Maintenance:
		return "this node is in maintenance"
	}
	if len(peers) == 1 { // among more nodes, those that are out of service are skipped
		if err := b.Peers.CheckAcceptsGuests(peers[0]); err != nil {
			return err.Error()
		}
	}
	for _, g := range b.Guests.List() {
		if g.State().Record().Migration != nil {
			return g.Name() + " is being migrated"
		}
	}
	return ""
}

func withOwner(capacity admission.Cluster, guest, to string) admission.Cluster {
	capacity.Guests = slices.Clone(capacity.Guests)
	for i, g := range capacity.Guests {
		if g.Spec.Name == guest {
			if capacity.Guests[i].Owner = to; g.Partner != "" {
				capacity.Guests[i].Partner = g.Owner
			}
		}
	}
	return capacity
}

// immovableReason returns why the balancer must not migrate a guest to the given host, or "".
func immovableReason(v api.VM, spec specs.Spec, used api.GuestUsage, capacity admission.Cluster, to string) string {
	switch _, fits := withOwner(capacity, v.Name, to).GuestsFitIfPeerFails(to); {
	case spec.Recovery.Pinned:
		return "it is pinned"
	case len(v.Devices) > 0:
		return "it has host devices"
	case v.State != string(vm.StateRunning):
		return "it is " + v.State
	case used.Busy:
		return "another operation is in progress on it"
	case v.Filling != nil || v.Arriving != nil:
		return "its disks or its memory are being copied"
	case v.Protection.Level != specs.ProtectNone && v.Covered() != v.Protection.Level:
		return "its replica is not ready"
	case slices.ContainsFunc(spec.NICs, func(n specs.NIC) bool { return n.Type != specs.NICBridge }):
		return "one of its NICs is tied to its host"
	case v.Protection.Level == specs.ProtectNone && slices.ContainsFunc(spec.Disks, func(d specs.Disk) bool { return d.Path != "" }):
		return "one of its disks is a user-supplied file on its host"
	case fits == nil || !*fits:
		return to + " alone could not hold it and all protected guests"
	}
	return ""
}

// Run migrates guests to even out the load while automatic balancing is on, until ctx is done.
func (b *Balancer) Run(ctx context.Context) {
	window := b.thresholds().Window
	sampleTime := time.Second
	if window < minHistoryWindow {
		sampleTime = window
	}
	task.Every(ctx, min(window, time.Minute), func() {
		if peers := b.Peers.Reachable(); len(peers) == 0 || slices.Min(peers) < b.Node || !b.mayMigrate() {
			return
		}
		advice, err := b.advise(ctx, sampleTime)
		if err != nil && ctx.Err() == nil {
			b.Log.Warn("skipping this round of load balancing", "error", err)
		}
		// Migrate only if the load was measured over nearly the whole averaging window. The history
		// has one point per minute, so the window's first minute and the current minute may be
		// missing.
		if err != nil || advice.VM == "" || advice.Seconds < max(window/2, window-2*time.Minute).Seconds() || !b.mayMigrate() {
			return
		}
		if err := b.migrateAdvised(ctx, advice); err != nil && ctx.Err() == nil {
			b.Journal.Record(events.Warning, "balance-failed", advice.VM, events.JoinLines(err.Error()))
		}
	})
}

func (b *Balancer) mayMigrate() bool { return b.isAuto() && b.Guests.PlacementHold() == "" }

// migrateAdvised migrates the recommended guest. It records the attempt first, so that a migration
// that fails or crashes the agent is not repeated every minute.
func (b *Balancer) migrateAdvised(ctx context.Context, advice api.BalanceRecommendation) error {
	if err := sharedSettings[time.Time](b, "tried").Set(advice.VM, new(time.Now())); err != nil {
		return fmt.Errorf("record the migration attempt of %s: %w", advice.VM, err)
	}
	b.Journal.Record(events.Info, "balance-moves", advice.VM, fmt.Sprintf("migrating %s to %s: %s", advice.VM, advice.To, advice.Reason))
	options := api.MigrationOptions{To: advice.To, TimeoutSeconds: time.Hour.Seconds()}
	_, err := b.agent.Migrate(ctx, advice.VM, options, func(api.Migration) error { return nil })
	return err
}
