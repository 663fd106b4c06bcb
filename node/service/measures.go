package service

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/replication"
	"vmctl/node/state"
	"vmctl/vm"
)

// usageQueryTimeout limits the query of one guest's resource usage.
const bound = time.Second

// Monitor reports the status and resource usage of this node. It implements api.Measurer and feeds
// the Prometheus exporter.
type Measures struct {
	Commands Beside
	sparing  bool // recent QEMU statistics may be reused
}

// Cached returns a Monitor for frequent polling. Its disk counters may be a few seconds old.
func (m *Measures) Spare() *Measures { return &Measures{Commands: m.Commands, sparing: true} }

// Status returns the status of this node and of the guests that it owns.
func (m *Measures) Status(ctx context.Context) (api.Status, error) {
	c := m.Commands
	status := api.Status{Node: c.Describe(), VMs: c.Here(ctx)}
	cluster, err := c.Cluster.Cluster(ctx)
	if err == nil {
		status.Cluster = &cluster
	}
	return status, nil
}

// Usage implements api.Measurer. Guests that do not respond are omitted.
func (m *Measures) Usage(ctx context.Context) (api.NodeUsage, error) {
	out := api.NodeUsage{Node: m.Commands.Node, Time: api.Time{Time: time.Now()}, Guests: []api.GuestUsage{}}
	host, err := vm.System{}.Host()
	if err != nil {
		return out, fmt.Errorf("ask for the use of this host: %w", err)
	}
	out.Host = api.HostUsage{
		CPUs: host.CPUs, BusySeconds: host.Busy.Seconds(), WaitingSeconds: host.Waiting.Seconds(), StolenSeconds: host.Stolen.Seconds(),
		MemoryBytes: host.Memory, AvailableBytes: host.Available, MemoryPressure: host.Squeezed, Celsius: host.Celsius, Cards: []api.CardUsage{},
	}
	for _, name := range slices.Sorted(maps.Keys(host.Cards)) {
		out.Host.Cards = append(out.Host.Cards, card(name, host.Cards[name]))
	}
	var space unix.Statfs_t
	if err := unix.Statfs(m.Commands.StateDir, &space); err == nil {
		out.Host.SpaceBytes, out.Host.SpaceFreeBytes = int64(space.Blocks)*space.Bsize, int64(space.Bavail)*space.Bsize
	}
	type running struct {
		*guest.Guest
		machine *state.Machine
	}
	var guests []running
	for _, g := range m.Commands.Guests.List() {
		if now := g.Now(); now.Leased() && now.Running() { // a frozen guest does not respond
			guests = append(guests, running{g, now.Machine})
		}
	}
	found, cards := make([]*api.GuestUsage, len(guests)), vm.System{}.Cards()
	Each(len(guests), func(i int) {
		ctx, cancel := context.WithTimeout(ctx, bound)
		defer cancel()
		if used, err := m.usageOf(ctx, guests[i].machine, cards); err == nil {
			found[i] = taken(guests[i].Guest, used)
			found[i].MemoryUsed = guests[i].machine.Inside.MemoryUsed()
			if age := replication.RPO(guests[i].Now().Protector); age > 0 {
				seconds := age.Seconds()
				found[i].CheckpointAge = &seconds
			}
		}
	})
	for _, g := range found {
		if g != nil {
			out.Guests = append(out.Guests, *g)
		}
	}
	slices.SortFunc(out.Guests, func(a, b api.GuestUsage) int { return cmp.Compare(a.VM, b.VM) })
	return out, nil
}

func (m *Measures) usageOf(ctx context.Context, machine *state.Machine, cards map[string]vm.Card) (vm.Guest, error) {
	if !m.sparing {
		return vm.UsageOf(ctx, machine.Machine, cards, nil)
	}
	used, err := vm.UsageOf(ctx, machine.Machine, cards, machine.Lately.Disks(time.Now()))
	machine.Lately.Answered(used.Said)
	return used, err
}

// PeerUsage implements api.Measurer.
func (m *Measures) PeerUsage(ctx context.Context) (api.NodeUsage, error) {
	if _, paired := m.Commands.Members.Peer(); !paired {
		return api.NodeUsage{}, api.Errorf(api.NotFound, "ask the other node for its use: there is none")
	}
	if !m.Commands.Core.PeerHeard() {
		return api.NodeUsage{}, api.Errorf(api.Unreachable, "ask the other node for its use: it does not answer")
	}
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	return m.Commands.PeerClient().Usage(ctx)
}

// viewGuestUsage converts a guest's usage for the API, labelling disks by name and NICs by MAC
// address.
func taken(g *guest.Guest, used vm.Guest) *api.GuestUsage {
	spec := g.Spec()
	out := &api.GuestUsage{
		VM: spec.Name, UUID: g.ID, CPUs: spec.CPUs, CPUSeconds: used.CPU.Seconds(), ResidentBytes: used.Resident, Busy: busy(g),
		Disks: []api.DiskUsage{}, Cards: []api.CardUsage{},
	}
	for _, d := range spec.Disks {
		var file unix.Stat_t
		if unix.Stat(g.Disk(d).Path, &file) == nil {
			out.DiskBytes += file.Blocks * 512
		}
	}
	for i, d := range used.Disks {
		if i < len(spec.Disks) {
			out.Disks = append(out.Disks, api.DiskUsage{
				Name: spec.Disks[i].Name, ReadBytes: d.ReadBytes, WrittenBytes: d.WrittenBytes, Reads: d.Reads, Writes: d.Writes, Flushes: d.Flushes,
				ReadSeconds: d.ReadTime.Seconds(), WriteSeconds: d.WriteTime.Seconds(), FlushSeconds: d.FlushTime.Seconds(), Failed: d.Failed,
			})
		}
	}
	for i, c := range used.Cards {
		if c != nil && i < len(spec.NICs) {
			out.Cards = append(out.Cards, card(spec.NICs[i].MAC, *c))
		}
	}
	return out
}

// isBusy reports whether an operation, such as a snapshot, backup or disk relocation, is in
// progress on the guest.
func busy(g *guest.Guest) bool {
	if !g.Op.TryLock() {
		return true
	}
	g.Op.Unlock()
	return g.Protect.Moves.UnderWay()
}

func card(name string, c vm.Card) api.CardUsage {
	return api.CardUsage{
		Name: name, ReceivedBytes: c.ReceivedBytes, SentBytes: c.SentBytes, ReceivedPackets: c.ReceivedPackets, SentPackets: c.SentPackets,
		Errors: c.Errors, Dropped: c.Dropped,
	}
}
