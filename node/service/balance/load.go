package balance

import (
	"context"
	"errors"
	"slices"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// minHistoryWindow is the shortest period over which the per-minute load history gives an average.
const minHistoryWindow = 2 * time.Minute

// usage returns the counters of this node and of the nodes that may take part in a migration.
func (b *Balancer) usage(ctx context.Context) ([]api.NodeUsage, error) {
	own, err := b.agent.Usage(ctx)
	if len(b.Peers.Names()) == 1 {
		other, failed := b.agent.PeerUsage(ctx)
		return []api.NodeUsage{own, other}, errors.Join(err, failed)
	}
	others, failed := b.agent.OthersUsage(ctx)
	others = slices.DeleteFunc(others, func(u api.NodeUsage) bool { return b.Peers.CheckAcceptsGuests(u.Node) != nil })
	if failed == nil && len(others) == 0 {
		failed = api.Errorf(api.Unreachable, "no other node answers")
	}
	return append([]api.NodeUsage{own}, others...), errors.Join(err, failed)
}

// measure collects the scheduler's input for the busiest host paired with each other host. It also returns the
// number of seconds over which the CPU load was averaged.
func (b *Balancer) measure(ctx context.Context, status api.Status,
	sampleTime time.Duration,
) (pairs []scheduler.LoadBalancingInput, seconds float64, err error) {
	ctx, cancel := context.WithTimeout(ctx, sampleTime+20*time.Second)
	defer cancel()
	used, err := b.usage(ctx)
	past, historyErr := api.LoadClient{Client: b.agent}.History(ctx, time.Now().Add(-scheduler.GuestCooldown), api.MostLoadPoints)
	tried, failed := sharedSettings[time.Time](b, "tried").All()
	if err := errors.Join(err, historyErr, failed); err != nil {
		return nil, 0, err
	}
	recent := slices.DeleteFunc(slices.Clone(past.Points), func(p api.LoadPoint) bool {
		return len(p.Hosts) < len(used) || time.Since(p.Time.Time) > b.thresholds().Window
	})
	if len(recent) == 0 || b.thresholds().Window < minHistoryWindow {
		wait.Sleep(ctx, sampleTime)
		later, err := b.usage(ctx)
		if err != nil {
			return nil, 0, err
		}
		recent = []api.LoadPoint{{Seconds: sampleTime.Seconds()}}
		for _, after := range later {
			if i := slices.IndexFunc(used, func(u api.NodeUsage) bool { return u.Node == after.Node }); i >= 0 {
				recent[0].Add(used[i], after)
			}
		}
		used = later
	}
	busy := map[[2]string]float64{} // keyed by {host} and by {host, guest}
	for _, point := range recent {
		seconds += point.Seconds
		for _, h := range point.Hosts {
			busy[[2]string{h.Name}] += h.CPU * point.Seconds
		}
		for _, g := range point.Guests {
			busy[[2]string{g.Node, g.VM}] += g.CPU * point.Seconds
		}
	}
	base, hosts, busiest := scheduler.LoadBalancingInput{Thresholds: b.thresholds()}, make([]scheduler.HostLoad, len(used)), 0
	for i, u := range used {
		has := scheduler.CPUAndMemory{CPU: float64(max(u.Host.CPUs, 1)), Memory: float64(max(u.Host.MemoryBytes, 1))}
		load := scheduler.CPUAndMemory{CPU: has.CPU * busy[[2]string{u.Node}] / seconds, Memory: has.Memory - float64(u.Host.AvailableBytes)}
		hosts[i] = scheduler.HostLoad{Name: u.Node, Capacity: has, Used: load}
		if base.LoadToThresholdRatio(hosts[i]) > base.LoadToThresholdRatio(hosts[busiest]) {
			busiest = i
		}
	}
	capacity := b.capacity.Input()
	guestsOn := func(u api.NodeUsage, side int, to string) (guests []scheduler.LoadBalancingGuest) {
		for _, v := range status.VMs {
			g := b.Guests.Get(v.UUID)
			if g == nil || v.Owner != u.Node {
				continue
			}
			own := api.GuestUsage{Busy: true} // stopped guests still count for anti-affinity
			if at := slices.IndexFunc(u.Guests, func(g api.GuestUsage) bool { return g.UUID == v.UUID }); at >= 0 {
				own = u.Guests[at]
			}
			pinned := immovableReason(v, g.Spec(), own, capacity, to)
			if pinned == "" {
				pinned = b.whyUnfit(g.Spec(), to)
			}
			guests = append(guests, scheduler.LoadBalancingGuest{
				Name: v.Name, Host: side, Usage: scheduler.CPUAndMemory{CPU: busy[[2]string{u.Node, v.Name}] / seconds, Memory: float64(own.ResidentBytes)},
				CopyBytes: float64(migrationBytes(v, own, to)), LastMigrated: lastSeenElsewhere(v, tried[v.Name], past.Points),
				AntiAffinity: g.Spec().Recovery.ApartFrom, PinReason: pinned,
			})
		}
		return guests
	}
	for other := range used {
		if first, second := min(busiest, other), max(busiest, other); first != second {
			p := base
			p.Hosts = [2]scheduler.HostLoad{hosts[first], hosts[second]}
			p.Guests = append(guestsOn(used[first], 0, used[second].Node), guestsOn(used[second], 1, used[first].Node)...)
			pairs = append(pairs, p)
		}
	}
	return pairs, seconds, nil
}

// whyUnfit returns why a node cannot take a guest whatever its load, or "".
func (b *Balancer) whyUnfit(spec specs.Spec, node string) string {
	if err := b.topology.CheckHostLabels(spec, node); err != nil {
		return err.Error()
	}

	info, _ := b.Peers.InfoOf(node)
	pool := guest.PoolToAvoid(spec, info.Pools)
	if pool != "" {
		return "pool " + pool + " of node " + node + " is nearly full"
	}

	return b.topology.Current().WhyUnfit(spec, node)
}

// migrationBytes estimates how many bytes migrating the guest sends. A guest sends its memory and its
// disks, unless the destination has its replica. It then costs only its memory, which is sent during the migration
// or, if the destination has checkpoints, back to the new replica afterwards.
func migrationBytes(v api.VM, used api.GuestUsage, to string) int64 {
	if v.Protection.Level == specs.ProtectNone || v.Replica != nil && v.Replica.Node != to {
		return used.ResidentBytes + used.DiskBytes
	}
	return used.ResidentBytes
}

// lastSeenElsewhere returns when the guest last ran on a host other than its current owner, according
// to the load history in past. It returns last instead if that time is later, unless a clock that was ahead has dated it.
func lastSeenElsewhere(v api.VM, last time.Time, past []api.LoadPoint) time.Time {
	if time.Until(last) > scheduler.GuestCooldown {
		last = time.Time{}
	}
	for _, point := range past {
		if point.Time.After(last) && slices.ContainsFunc(point.Guests, func(g api.GuestLoad) bool { return g.IsOf(v.Name, v.UUID) && g.Node != v.Owner }) {
			last = point.Time.Time
		}
	}
	return last
}
