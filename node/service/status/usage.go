package status

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
	"vmctl/node/replication"
	"vmctl/node/service"
	"vmctl/node/service/membership"
	"vmctl/node/state"
	"vmctl/store/mounts"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Usage reports the status and resource usage of this node from local data. It implements api.UsageReporter and feeds
// the Prometheus exporter.
type Usage struct {
	service.Base
	host     *Host
	reporter *membership.Reporter
	viewer   *Viewer

	useCache bool // recent QEMU statistics may be reused
}

// NewUsage returns a Usage.
func NewUsage(base service.Base, host *Host, reporter *membership.Reporter, viewer *Viewer) *Usage {
	return &Usage{Base: base, host: host, reporter: reporter, viewer: viewer}
}

// usageQueryTimeout limits the query of one guest's resource usage.
const usageQueryTimeout = time.Second

// WithCachedStats returns a Usage for frequent polling. Its disk counters may be a few
// seconds old.
func (u *Usage) WithCachedStats() *Usage {
	cached := *u
	cached.useCache = true
	return &cached
}

// Status returns the status of this node and of the guests that it owns.
func (u *Usage) Status(ctx context.Context) (api.Status, error) {
	status := api.Status{Node: u.host.describe(), VMs: u.viewer.ownedVMs(ctx), DR: u.viewer.otherSites.Copies()}
	cluster, err := u.reporter.Cluster(ctx)
	if err == nil {
		status.Cluster = &cluster
	}
	return status, nil
}

// Usage returns the resource counters of this node and its guests. Guests that do not respond are
// omitted.
func (u *Usage) Usage(ctx context.Context) (api.NodeUsage, error) {
	out := api.NodeUsage{Node: u.Node, Time: api.Time{Time: time.Now()}, Guests: []api.GuestUsage{}}
	host, err := vm.ProcFS{}.HostUsage()
	if err != nil {
		return out, fmt.Errorf("read the resource usage of this host: %w", err)
	}
	out.Host = api.HostUsage{
		CPUs: host.CPUs, BusySeconds: host.Busy.Seconds(), WaitingSeconds: host.IOWait.Seconds(), StolenSeconds: host.Stolen.Seconds(),
		MemoryBytes: host.Memory, AvailableBytes: host.Available, MemoryPressure: host.MemoryPressure, Celsius: host.Celsius, Cards: []api.NICUsage{},
	}
	for _, name := range slices.Sorted(maps.Keys(host.NICs)) {
		out.Host.Cards = append(out.Host.Cards, viewNICUsage(name, host.NICs[name]))
	}
	if space, err := mounts.Statfs(u.StateDir); err == nil {
		out.Host.SpaceBytes, out.Host.SpaceFreeBytes = space.Total, space.Free
	}
	type running struct {
		*guest.Guest
		machine *state.Machine
	}
	var guests []running
	for _, g := range u.Guests.List() {
		if now := g.State(); now.HasLease() && now.IsRunning() { // a frozen guest does not respond
			guests = append(guests, running{g, now.Machine()})
		}
	}
	found, nics := make([]*api.GuestUsage, len(guests)), vm.ProcFS{}.NICStats()
	forEachParallel(len(guests), func(i int) {
		ctx, cancel := context.WithTimeout(ctx, usageQueryTimeout)
		defer cancel()
		if used, err := u.usageOf(ctx, guests[i].machine, nics); err == nil {
			found[i] = viewGuestUsage(ctx, guests[i].Guest, used)
			found[i].UptimeSeconds = uptimeSeconds(guests[i].State().Record(), guests[i].machine.Guard().QEMUPID())
			found[i].MemoryUsed = guests[i].machine.MemoryUsage.UsedFraction()
			if age := replication.CurrentRPO(guests[i].State().Protector()); age > 0 {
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

func (u *Usage) usageOf(ctx context.Context, machine *state.Machine, nics map[string]vm.NICStats) (vm.GuestUsage, error) {
	if !u.useCache {
		return vm.ReadGuestUsage(ctx, machine.Machine, nics, nil)
	}
	used, err := vm.ReadGuestUsage(ctx, machine.Machine, nics, machine.StatusCache.DiskStats(time.Now()))
	machine.StatusCache.SetDiskStats(used.DiskSample)
	return used, err
}

// PeerUsage returns the resource counters of the only other node.
func (u *Usage) PeerUsage(ctx context.Context) (api.NodeUsage, error) {
	peers := u.Peers.Names()
	if len(peers) > 1 {
		return api.NodeUsage{}, api.Errorf(api.Conflict, "get the other node's resource usage: the cluster has more than two nodes").WithHint("Use /v1/usage/others.")
	}
	if len(peers) == 0 {
		return api.NodeUsage{}, api.Errorf(api.NotFound, "get the other node's resource usage: this node is alone")
	}
	if !u.Peers.IsReachable(peers[0]) {
		return api.NodeUsage{}, api.Errorf(api.Unreachable, "get the other node's resource usage: node %s does not answer", peers[0])
	}
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	return peerapi.Client(u.Peers, peers[0]).Usage(ctx)
}

// viewGuestUsage converts a guest's usage for the API, labelling disks by name and NICs by MAC
// address.
func viewGuestUsage(ctx context.Context, g *guest.Guest, used vm.GuestUsage) *api.GuestUsage {
	spec := g.Spec()
	out := &api.GuestUsage{
		VM: spec.Name, UUID: g.ID, CPUs: spec.CPUs, CPUSeconds: used.CPU.Seconds(), ResidentBytes: used.Resident, Busy: g.Activity().IsBusy(),
		Disks: []api.DiskUsage{}, Cards: []api.NICUsage{}, Dropped: viewDrops(g.State()),
	}
	for _, d := range spec.Disks {
		path := g.DiskFile(d).Path
		allocated, _ := disk.WithinDeadline(ctx, path, func() (int64, error) { return disk.AllocatedBytes(path) }) // 0 on failed storage
		out.DiskBytes += allocated
	}
	for i, d := range used.Disks {
		if i < len(spec.Disks) {
			out.Disks = append(out.Disks, api.DiskUsage{
				Name: spec.Disks[i].Name, ReadBytes: d.ReadBytes, WrittenBytes: d.WrittenBytes, Reads: d.Reads, Writes: d.Writes, Flushes: d.Flushes,
				ReadSeconds: d.ReadTime.Seconds(), WriteSeconds: d.WriteTime.Seconds(), FlushSeconds: d.FlushTime.Seconds(), Failed: d.Failed,
			})
		}
	}
	for i, c := range used.NICs {
		if c != nil && i < len(spec.NICs) {
			out.Cards = append(out.Cards, viewNICUsage(spec.NICs[i].MAC, *c))
		}
	}
	return out
}

func viewNICUsage(name string, c vm.NICStats) api.NICUsage {
	return api.NICUsage{
		Name: name, ReceivedBytes: c.ReceivedBytes, SentBytes: c.SentBytes, ReceivedPackets: c.ReceivedPackets, SentPackets: c.SentPackets,
		Errors: c.Errors, Dropped: c.Dropped,
	}
}

// OthersUsage returns the resource counters of all other nodes that answer.
func (u *Usage) OthersUsage(ctx context.Context) []api.NodeUsage {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	return cluster.AskAll(u.Peers.Reachable(), func(node string) (api.NodeUsage, error) { return peerapi.Client(u.Peers, node).Usage(ctx) })
}
