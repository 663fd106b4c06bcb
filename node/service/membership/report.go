package membership

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/lease"
	"vmctl/node/pool"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/node/vote"
	"vmctl/vm"
	"vmctl/vm/network"
)

// Reporter describes the cluster and its members.
type Reporter struct {
	service.Base
	core         *lease.Driver
	pools        *pool.Manager
	registry     *registry.Registry
	votes        *vote.Service
	thirdVotes   *ThirdVotes
	capacity     *capacity.Service
	labels       map[string]string // of this node
	describeSelf func(*api.Member) // adds this node's versions and console

	cpuLoad       cpuLoadMeter
	witnessErrors sync.Map // by ID; see witnessError
}

// NewReporter returns a Reporter.
func NewReporter(base service.Base, core *lease.Driver, pools *pool.Manager, registry *registry.Registry, votes *vote.Service,
	thirdVotes *ThirdVotes, capacity *capacity.Service, labels map[string]string, describeSelf func(*api.Member),
) *Reporter {
	return &Reporter{
		Base: base, core: core, pools: pools, registry: registry, votes: votes, thirdVotes: thirdVotes, capacity: capacity,
		labels: labels, describeSelf: describeSelf,
	}
}

// ConfigGeneration returns the generation of a pair's configuration, or 0 if it is unknown.
func (r *Reporter) ConfigGeneration(ctx context.Context) uint64 {
	if r.Peers.Members.IsGrown() {
		return 0
	}
	ctx, cancel := context.WithTimeout(ctx, 200*time.Millisecond) // a sync must not wait for a lease core whose disk hangs
	defer cancel()
	core, err := r.core.GuestStatus(ctx, "")
	if err != nil {
		return 0
	}
	return core.Cluster.Gen
}

// Cluster returns the cluster's configuration and members.
func (r *Reporter) Cluster(ctx context.Context) (api.Cluster, error) {
	record, id := r.Peers.Members.MembershipAndTLSIdentity()
	if id == nil {
		return api.Cluster{}, cluster.NotInClusterError("show the cluster")
	}
	core, err := r.core.GuestStatus(ctx, "")
	if err != nil {
		return api.Cluster{}, err
	}
	out := api.Cluster{Name: id.ClusterName, ID: id.Cluster, Mode: string(core.Cluster.Mode), Self: r.Node, Keys: r.keys(ctx)}
	capacity := r.capacity.Input()
	for _, m := range record.Members {
		member := api.Member{Name: m.Name, Addr: m.Addr, Reachable: true, Labels: r.labels}
		if m.Name != r.Node {
			member.Reachable, member.SeenAgo = lastContact(core, core.PeerLastSeen)
			member.State, member.Paths = r.Peers.Monitor.MemberState(m.Name), viewPaths(r.Peers.Paths(m.Name))
			if record.Roster.IsActive() && !slices.ContainsFunc(member.Paths, func(p api.NetworkPath) bool { return p.Up }) {
				member.Paths = nil // only nodes that share a guest watch their paths
			}
			info := r.Peers.Info(m.Name)
			member.Labels = info.Labels
			if member.Version, member.QEMU = info.Version, info.QEMUVersion; info.Console != nil {
				member.Console = &api.ConsoleStatus{
					URL: info.Console.URL, CertificateExpires: api.Time{Time: info.Console.Expires}, KeyPin: info.Console.KeyPin,
				}
			}
		} else {
			r.describeSelf(&member)
			if r.Peers.Members.IsShutOut() {
				member.State = api.MemberRemoved
			}
		}
		if pin := record.Keys.Pins[m.Name]; pin.IsRevoked() {
			member.Revoked, member.Console = true, nil // a remote must not send its token there
		} else if pin.Key != "" {
			member.Key = fingerprint([]byte(pin.Key))
		}
		has := capacity.Host(m.Name).Capacity
		need, fits := capacity.GuestsFitIfPeerFails(m.Name)
		member.CPUs, member.MemoryBytes = has.CPUs, int64(has.Memory)
		member.FileBytes, member.NeededFileBytes = int64(has.TmpfsMemory), int64(need.TmpfsMemory)
		member.NeededCPUs, member.NeededBytes, member.Fits = need.CPUs, int64(need.Memory), fits
		out.Members = append(out.Members, member)
	}
	out.Bias, out.FenceDelaySeconds = string(core.Cluster.Bias), core.Cluster.FenceDelay.Seconds()
	out.LeaseSeconds, out.TakeoverSeconds = time.Duration(core.Lease).Seconds(), time.Duration(core.FailureTimeout).Seconds()
	if core.Cluster.Mode == ha.ModeWitness {
		w, _ := record.Witness(core.Cluster.Witness)
		out.Witness = &api.Witness{Name: w.Name, Addr: w.Addr}
		out.Witness.Reachable, out.Witness.SeenAgo = lastContact(core, core.WitnessLastSeen)
	}
	if record.Roster.IsActive() {
		r.describeGrown(&out, record.Roster)
	}
	return out, nil
}

func viewPaths(paths []cluster.PathStatus) (view []api.NetworkPath) {
	for i, p := range paths {
		view = append(view, api.NetworkPath{
			Addr: p.Addr, Interface: p.Interface, Up: p.Up, HeartbeatOnly: p.HeartbeatOnly, Replication: i == cluster.ReplicationPath(paths),
		})
	}
	return view
}

// lastContact reports whether the peer or witness that was last seen at lastSeen is reachable. It
// also returns how many seconds ago that was, or nil if never.
func lastContact(core ha.LeaseCoreStatus, lastSeen ha.Time) (bool, *float64) {
	if lastSeen == 0 {
		return false, nil
	}
	seconds := float64(core.Now-lastSeen) / 1e9
	return lease.IsVoterReachable(core, lastSeen), &seconds
}

// GrowBlocker returns why this node cannot be in a grown cluster, or "".
func (r *Reporter) GrowBlocker() string {
	for _, p := range r.pools.Statuses() {
		if p.Shared && strings.HasPrefix(p.Location, "dir:") {
			return fmt.Sprintf("node %s has the shared directory %s, which needs a fence device for one partner", r.Node, p.Name)
		}
	}
	return ""
}

// describeGrown fills in what the lease core of a pair would report.
func (r *Reporter) describeGrown(out *api.Cluster, roster *records.Roster) {
	lease := r.core.LeaseDuration()
	timing := ha.DefaultLeaseTiming()
	timing.Lease = lease
	out.Grown, out.ReprotectAfterSeconds = true, roster.ReprotectAfter.Seconds()
	out.LeaseSeconds, out.TakeoverSeconds = lease.Seconds(), timing.LeaseExpiryWait().Seconds()
	if len(roster.Members) > 2 || roster.Witness != "" {
		out.Mode = string(ha.ModeWitness)
	}
	if record, _ := r.Peers.Members.MembershipAndTLSIdentity(); roster.Witness != "" {
		w, _ := record.Witness(ha.NodeID(roster.Witness))
		silence, isReachable := r.thirdVotes.witnessSilence()
		if out.Witness = (&api.Witness{Name: w.Name, Addr: w.Addr, Reachable: isReachable}); silence < r.Peers.Presence.Uptime() {
			out.Witness.SeenAgo = new(silence.Seconds())
		}
	}
	out.Etcd = &api.EtcdStatus{Members: []string{}}
	if out.Etcd.Problem, _ = r.registry.Health(); roster.External != nil {
		out.Etcd.URLs = roster.External.URLs
	}
	for _, m := range roster.Etcd {
		if !m.Learner {
			out.Etcd.Members = append(out.Etcd.Members, m.Node)
		}
	}
	slices.Sort(out.Etcd.Members)
	for i := range out.Members {
		m := &out.Members[i]
		info := r.Peers.Info(m.Name)
		if m.Name == r.Node {
			info.EndedSeats, info.Votes = r.thirdVotes.EndedSeats(), r.votes.SeatCount(out.ID)
		} else if last := r.Peers.Presence.Of(m.Name).LastSeen(); last.IsZero() {
			m.Reachable = false
		} else {
			m.Reachable, m.SeenAgo = r.Peers.Presence.IsPresent(m.Name), new(time.Since(last).Seconds())
		}
		m.EndedSeats, m.Votes = info.EndedSeats, info.Votes
	}
}

// Advertise adds the state of the membership to the node's info.
func (r *Reporter) Advertise(info *cluster.NodeInfo) {
	info.Protocol, info.NodeFlags = protocol.Current, protocol.OwnNodeFlags
	info.GrowBlocker, info.Labels = r.GrowBlocker(), r.labels
	info.ConfigGeneration = r.ConfigGeneration(context.Background())
	id := r.Peers.Members.Identity()
	if id == nil || !r.Peers.Members.IsGrown() {
		return
	}
	info.EndedSeats, info.Votes = r.thirdVotes.EndedSeats(), r.votes.SeatCount(id.Cluster)
}

// AdvertiseHardware adds what the other nodes of a grown cluster need to place their guests.
func (r *Reporter) AdvertiseHardware(info *cluster.NodeInfo) {
	if r.Peers.Members.Identity() == nil || !r.Peers.Members.IsGrown() {
		return
	}
	info.Bridges, _ = network.Bridges()
	info.Load = r.cpuLoad.busyFraction()
}

// cpuLoadWindow is the shortest time over which the host's load is averaged.
const cpuLoadWindow = time.Minute

// cpuLoadMeter averages the host's CPU load between its calls.
type cpuLoadMeter struct {
	mu       sync.Mutex
	at       time.Time
	busy     time.Duration
	fraction float64
}

func (m *cpuLoadMeter) busyFraction() float64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	if time.Since(m.at) < cpuLoadWindow {
		return m.fraction
	}
	if usage, err := (vm.ProcFS{}).HostUsage(); err == nil {
		if !m.at.IsZero() {
			m.fraction = float64(usage.Busy-m.busy) / float64(time.Since(m.at)) / float64(max(usage.CPUs, 1))
		}
		m.at, m.busy = time.Now(), usage.Busy
	}
	return m.fraction
}
