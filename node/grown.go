package node

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"vmctl/node/cluster"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/node/vote"
	"vmctl/vm"
	"vmctl/vm/network"
)

// wireGrownCluster builds the components that are idle until the cluster grows beyond a pair.
func (n *Node) wireGrownCluster() error {
	program, err := os.Executable()
	if err != nil {
		return fmt.Errorf("find this program: %w", err)
	}
	n.votes = &vote.Service{DB: n.db, ID: vote.ID(n.config.Name), StartCount: n.self.Record().Boot, Log: n.log}
	n.registry = &registry.Registry{
		Node: n.config.Name, Dir: filepath.Join(n.config.StateDir, "etcd"), Command: []string{program, "etcd"}, AwaitRoster: n.members.AwaitRoster, Log: n.log,
		Identity: n.members.Identity, Roster: n.members.Roster, Adopt: n.cluster.AdoptRoster, Silence: n.presence.Silence,
		AddrOf: func(node string) string { member, _ := n.members.Member(node); return member.Addr },
	}
	n.commands.Registry = n.registry
	n.commands.ThirdVotes = &service.ThirdVotes{Node: n.config.Name, Members: n.members, Presence: n.presence, Peer: n.peer, Core: n.core, Journal: n.journal}
	n.cluster.Commands, n.cluster.Presence, n.cluster.Votes, n.cluster.Labels = n.commands, n.presence, n.votes, n.config.Labels
	n.members.SeatPartner = n.commands.SeatPartner
	n.exchange.OnRoster = func(roster *records.Roster) error { return n.cluster.AdoptPeerRoster(context.Background(), roster) }
	return nil
}

// advertisePlacement adds what the other nodes of a grown cluster need to place their guests.
func (n *Node) advertisePlacement(info *cluster.NodeInfo) {
	info.Seats, info.GrowBlocker = true, n.cluster.GrowBlocker()
	id := n.members.Identity()
	if id == nil || !n.members.IsGrown() {
		return
	}
	info.Bridges, _ = network.Bridges()
	info.Labels, info.Load = n.config.Labels, n.cpuLoad.busyFraction()
	info.EndedSeats, info.Votes = n.commands.ThirdVotes.EndedSeats(), n.votes.SeatCount(id.Cluster)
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
