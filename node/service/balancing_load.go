package service

import (
	"context"
	"errors"
	"slices"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/vm"
)

// minHistoryWindow is the shortest period over which the per-minute load history gives an average.
const minHistoryWindow = 2 * time.Minute

func (b *Balancer) usage(ctx context.Context) ([2]api.NodeUsage, error) {
	own, err := b.Agent.Usage(ctx)
	other, failed := b.Agent.PeerUsage(ctx)
	return [2]api.NodeUsage{own, other}, errors.Join(err, failed)
}

// measure collects the scheduler's input. It also returns the number of seconds over which the CPU
// load was averaged.
func (b *Balancer) measure(ctx context.Context, status api.Status, sampleTime time.Duration) (p scheduler.LoadBalancingInput, seconds float64, err error) {
	ctx, cancel := context.WithTimeout(ctx, sampleTime+20*time.Second)
	defer cancel()
	used, err := b.usage(ctx)
	past, historyErr := api.LoadClient{Client: b.Agent}.History(ctx, time.Now().Add(-scheduler.GuestCooldown), api.MostLoadPoints)
	tried, failed := sharedSettings[time.Time](b, "tried").All()
	if err := errors.Join(err, historyErr, failed); err != nil {
		return p, 0, err
	}
	recent := slices.DeleteFunc(slices.Clone(past.Points), func(p api.LoadPoint) bool { return len(p.Hosts) < 2 || time.Since(p.Time.Time) > b.Thresholds.Window })
	if len(recent) == 0 || b.Thresholds.Window < minHistoryWindow {
		task.Sleep(ctx, sampleTime)
		later, err := b.usage(ctx)
		if err != nil {
			return p, 0, err
		}
		recent = []api.LoadPoint{{Seconds: sampleTime.Seconds()}}
		recent[0].Add(used[0], later[0])
		recent[0].Add(used[1], later[1])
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
	p.Thresholds = b.Thresholds
	capacity := b.Commands.AdmissionInput()
	for i, u := range used {
		has := scheduler.CPUAndMemory{CPU: float64(max(u.Host.CPUs, 1)), Memory: float64(max(u.Host.MemoryBytes, 1))}
		p.Hosts[i] = scheduler.HostLoad{Name: u.Node, Capacity: has, Used: scheduler.CPUAndMemory{CPU: has.CPU * busy[[2]string{u.Node}] / seconds, Memory: has.Memory - float64(u.Host.AvailableBytes)}}
		for _, v := range status.VMs {
			g := b.Commands.Guests.Get(v.UUID)
			if g == nil || v.Owner != u.Node {
				continue
			}
			own := api.GuestUsage{Busy: true} // stopped guests still count for anti-affinity
			if at := slices.IndexFunc(u.Guests, func(g api.GuestUsage) bool { return g.UUID == v.UUID }); at >= 0 {
				own = u.Guests[at]
			}
			p.Guests = append(p.Guests, scheduler.LoadBalancingGuest{
				Name: v.Name, Host: i, Usage: scheduler.CPUAndMemory{CPU: busy[[2]string{u.Node, v.Name}] / seconds, Memory: float64(own.ResidentBytes)},
				CopyBytes: float64(migrationBytes(v, own)), LastMigrated: lastSeenOnPeer(v, tried[v.Name], past.Points), AntiAffinity: g.Spec().Recovery.ApartFrom, PinReason: immovableReason(v, g.Spec(), own, capacity, used[1-i].Node),
			})
		}
	}
	return p, seconds, nil
}

// migrationBytes estimates how many bytes migrating the guest sends. An unprotected guest sends its
// memory and its disks. A protected guest costs only its memory, which is sent during the migration
// or, if the peer has checkpoints, back to the new replica afterwards.
func migrationBytes(v api.VM, used api.GuestUsage) int64 {
	if v.Protection.Level == vm.ProtectNone {
		return used.ResidentBytes + used.DiskBytes
	}
	return used.ResidentBytes
}

// lastSeenOnPeer returns when the guest last ran on a host other than its current owner, according
// to the load history in past. It returns last instead if that time is later.
func lastSeenOnPeer(v api.VM, last time.Time, past []api.LoadPoint) time.Time {
	for _, point := range past {
		if point.Time.After(last) && slices.ContainsFunc(point.Guests, func(g api.GuestLoad) bool { return g.VM == v.Name && g.Node != v.Owner }) {
			last = point.Time.Time
		}
	}
	return last
}
