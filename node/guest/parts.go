package guest

import (
	"cmp"

	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state"
)

// newGuest builds a guest from its parts, each after those that it uses. interrupted are the operations that the previous agent has left.
func (a *Manager) newGuest(uuid string, record records.Guest, local records.LocalState, interrupted operation.List) *Guest {
	n := a.host
	s := state.New(n.state, uuid, record, local, plannerObserver(n.Planner, uuid))
	g := &Guest{
		Guest:     s,
		Secondary: replication.NewSecondary(n.replication, s),
		Primary:   replication.NewPrimary(n.replication, s),
	}

	a.buildRecordParts(g, interrupted)
	a.buildStorageParts(g)
	a.buildCommandParts(g)
	a.buildRunParts(g)
	return g
}

// buildRecordParts builds the parts that keep what is stored of the guest.
func (a *Manager) buildRecordParts(g *Guest, interrupted operation.List) {
	n := a.host
	g.Lease = &LeaseRecord{guest: g.Guest, steps: &g.steps, core: n.Core, stale: make(chan struct{}, 1)}
	g.Operations = &Operations{
		guest: g.Guest, steps: &g.steps, lease: g.Lease, peers: n.Peers, pools: n.Pools, journal: n.Journal, lifetime: a, interrupted: interrupted,
	}
	g.Seat = &SeatChanger{guest: g.Guest, lease: g.Lease, core: n.Core, primary: g.Primary}
	g.Gate = &SiteGate{guest: g.Guest, gate: a.StartGate()}
	g.Metadata = &MetadataFile{guest: g.Guest}
}

// buildStorageParts builds the parts that look after the guest's disks and their replica.
func (a *Manager) buildStorageParts(g *Guest) {
	n := a.host
	diskTimeout := cmp.Or(n.DiskTimeout, DefaultDiskTimeout)
	bounces := &bounceLimiter{runtimeDir: g.Layout.Runtime}

	g.Images = &Images{guest: g.Guest, lease: g.Lease, runner: n.runner, pools: n.Pools, host: &n.Host, diskTimeout: diskTimeout}
	g.RemovedDisks = &RemovedDisks{guest: g.Guest, steps: &g.steps, allGuests: a, pools: n.Pools, journal: n.Journal}
	g.Space = &SpaceAdvisor{guest: g.Guest, pools: n.Pools, peers: n.Peers}
	g.Replica = &ReplicaKeeper{
		guest: g.Guest, steps: &g.steps, operations: g.Operations, lease: g.Lease, images: g.Images, primary: g.Primary, peers: n.Peers,
	}
	g.diskFailover = &diskFailover{
		guest: g.Guest, lease: g.Lease, images: g.Images, primary: g.Primary, bounces: bounces,
		peers: n.Peers, pools: n.Pools, journal: n.Journal, alarms: n.Alarms, diskTimeout: diskTimeout,
	}
	g.sharedStorage = &sharedStorage{
		guest: g.Guest, lease: g.Lease, primary: g.Primary, disks: g.Secondary.Shared, bounces: bounces,
		guards: n.Platform.Guards(), pools: n.Pools, journal: n.Journal, alarms: n.Alarms, diskTimeout: diskTimeout,
	}
}

// buildCommandParts builds the parts that carry out the steps of commands.
func (a *Manager) buildCommandParts(g *Guest) {
	n := a.host
	g.Power = &Power{guest: g.Guest, lease: g.Lease, primary: g.Primary, alarms: n.Alarms, lifetime: a}
	g.Hardware = &Hardware{
		guest: g.Guest, steps: &g.steps, lease: g.Lease, images: g.Images, removedDisks: g.RemovedDisks, primary: g.Primary,
		journal: n.Journal, alarms: n.Alarms, nodeLog: n.Log, lifetime: a, isJailed: n.Platform.Jail,
	}
	g.Restorer = &SnapshotRestorer{
		guest: g.Guest, lease: g.Lease, capturer: g.Primary.Capturer, primary: g.Primary, secondary: g.Secondary, runner: n.runner, platform: &n.Platform,
		snapshots: n.Snapshots, agent: n.Agent, journal: n.Journal, ramDir: n.RAMDir, removedDisks: g.RemovedDisks,
	}
	g.Switchover = &Switchover{
		guest: g.Guest, steps: &g.steps, lease: g.Lease, images: g.Images, failover: g.diskFailover, power: g.Power,
		primary: g.Primary, secondary: g.Secondary, sharedDisks: g.Secondary.Shared, peers: n.Peers, journal: n.Journal, lifetime: a,
	}
	g.Takeover = &Takeover{guest: g.Guest, lease: g.Lease, secondary: g.Secondary, core: n.Core, peers: n.Peers, journal: n.Journal}
}

// buildRunParts builds the parts that the guest's goroutine runs.
func (a *Manager) buildRunParts(g *Guest) {
	n := a.host
	exits := &exitHandler{
		guest: g.Guest, lease: g.Lease, power: g.Power,
		peers: n.Peers, planner: n.Planner, agent: n.Agent, journal: n.Journal, alarms: n.Alarms,
	}
	g.adopter = &adopter{
		guest: g.Guest, sharedStorage: g.sharedStorage, restorer: g.Restorer, exits: exits, primary: g.Primary, secondary: g.Secondary,
		runner: n.runner, platform: &n.Platform, journal: n.Journal, probed: make(chan struct{}),
	}
	g.Starter = &Starter{
		guest: g.Guest, lease: g.Lease, gate: g.Gate, images: g.Images, failover: g.diskFailover, sharedStorage: g.sharedStorage,
		restorer: g.Restorer, adopter: g.adopter, primary: g.Primary, secondary: g.Secondary,
		runner: n.runner, core: n.Core, peers: n.Peers, planner: n.Planner, agent: n.Agent, journal: n.Journal, alarms: n.Alarms,
	}
	g.supervisor = &supervisor{
		guest: g.Guest, lease: g.Lease, failover: g.diskFailover, sharedStorage: g.sharedStorage, hardware: g.Hardware,
		restorer: g.Restorer, adopter: g.adopter, exits: exits, primary: g.Primary, secondary: g.Secondary,
		core: n.Core, journal: n.Journal, alarms: n.Alarms, lifetime: a,
	}
	g.Removal = &Removal{
		guest: g.Guest, metadata: g.Metadata, adopter: g.adopter, secondary: g.Secondary, replication: n.replication,
		planner: n.Planner, db: n.DB, pools: n.Pools, platform: &n.Platform, journal: n.Journal, alarms: n.Alarms, cleaned: make(chan struct{}),
	}
}
