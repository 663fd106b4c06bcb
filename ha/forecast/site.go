package forecast

import (
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/ha/placement"
)

// Site holds the facts about a cluster, or about a standalone host.
type Site struct {
	Hosts      []Host
	Guests     []Guest
	Mode       ha.TiebreakerMode
	Bias       string // the preferred host, in that mode
	HasWitness bool
	Grown      bool
	Etcd       []string // the hosts of etcd's voting members; empty in a pair, and with an external etcd
	// IsEtcdDown is set if etcd does not answer, whatever the hosts of its members do.
	IsEtcdDown bool
}

// Host holds the facts about one host.
type Host struct {
	Name        string
	Silent      bool // it does not answer
	Maintenance bool
	ShutDown    bool                // it has announced that it shuts down
	Capacity    placement.Resources // zero fields are unknown
	Labels      map[string]string
	// NoVoteWith names the hosts of its pairs whose third vote this host does not reach.
	NoVoteWith  []string
	CannotFence bool // its fencing device fails its check
	CannotStore bool // it cannot store lease records
}

// Guest holds the facts about one guest. Those about its partner and its third vote are the owner's, so that all hosts work
// with the same ones. Down and Gap are sentences that begin with "it".
type Guest struct {
	Name, Owner, Partner string
	Run                  bool // it is meant to run
	IsStopping           bool // it still runs, although it is not meant to

	Level ha.ProtectionLevel // its own level, not the one that a migration has lent it
	// Covers is the level that its replica supports now. Gap says why that is less than Level.
	Covers ha.ProtectionLevel
	Gap    string
	// LacksPrerequisite is set if Gap is about something that the guest needs on the partner, such as a bridge.
	LacksPrerequisite bool
	Reboots           bool // its recovery action is restart
	IsLeft            bool // its recovery action is leave

	// CheckpointAge is the age of the running guest's newest checkpoint on the partner, and Interval its configured interval.
	CheckpointAge, Interval time.Duration
	// AwaitsDurability is set if it is configured as durable, but its output is not held after its flushes.
	AwaitsDurability bool

	// GapBrief and DownBrief are Gap and Down without quoted errors and advice. They are empty if there is nothing to leave out.
	GapBrief, DownBrief string

	// Down says why it does not run although it should, or why its state is unknown.
	Down          string
	Frozen        bool
	OwnerSilent   bool
	PartnerSilent bool
	Promotion     *Promotion // set if only a manual failover can start it

	NeedsLease bool
	Vote       Vote
	Pending    bool // the configured tiebreaker is not in force for it yet

	Uses       placement.Resources
	Resident   bool // its replica holds its memory
	Priority   int
	HostLabels []string // KEY=VALUE
	ApartFrom  []string

	HasDisks       bool
	CommonStorage  string   // says which storage holds both copies of a disk
	SharedPools    []string // the pools of its shared disks
	StorageFencing string   // says how a failover shuts the owner out of the shared disks

	Bridges      []string // those of its bridges that lead to a LAN
	Paths        []Path   // from the owner to the partner, in order of preference
	NoEvacuation string   // why it would not migrate if it lost an uplink

}

// Vote is a guest's third vote.
type Vote struct {
	Name      string // empty if there is none
	IsWitness bool
	Host      string // the cluster's host on which the witness runs, if any
	Silent    bool
}

// Path is a network path between two hosts.
type Path struct {
	Addr, Interface   string
	Up, HeartbeatOnly bool
}

// Promotion says where an operator can start a guest that does not fail over by itself.
type Promotion struct {
	Host   string
	CutOff string // the evidence that Host itself may be cut off, if there is any
}

// Part is what fails.
type Part string

// The parts that can fail. All but Witness belong to a host.
const (
	Power   Part = "power"
	Uplink  Part = "uplink" // the bridges of the host's guests lose their way to the LAN
	Disk    Part = "disk"   // the host loses its pools, and its access to shared storage
	Link    Part = "link"   // the path that the host's replication uses
	Witness Part = "witness"
)

// Failure is a single failure.
type Failure struct {
	Part Part
	Host string
}

// Failures returns all single failures. A host's power includes its third votes and its member of etcd.
func (s Site) Failures() (all []Failure) {
	for _, h := range s.Hosts {
		for _, part := range []Part{Power, Disk, Uplink, Link} {
			all = append(all, Failure{part, h.Name})
		}
	}
	if s.HasWitness {
		all = append(all, Failure{Part: Witness})
	}
	return all
}

// host returns the named host, or one without any facts if the cluster has removed it.
func (s Site) host(name string) Host {
	if i := slices.IndexFunc(s.Hosts, func(h Host) bool { return h.Name == name }); i >= 0 {
		return s.Hosts[i]
	}
	return Host{Name: name}
}

func rank(level ha.ProtectionLevel) int {
	return 1 + slices.Index([]ha.ProtectionLevel{ha.LevelRestart, ha.LevelResume, ha.LevelFT}, level)
}

func (g Guest) hasLevel() bool { return rank(g.Level) > 0 }

// promise returns the level that the guest's replica must cover.
func (g Guest) promise() ha.ProtectionLevel {
	if g.hasLevel() && (g.Reboots || !g.Run) {
		return ha.LevelRestart
	}
	return g.Level
}

// A checkpoint is stale if it exceeds both of these limits.
const (
	staleIntervals = 10
	minStaleAge    = 5 * time.Second
)

// hasStaleCheckpoint reports whether a failover would lose much more work than the level promises. With ft, no client has
// seen that work.
func (g Guest) hasStaleCheckpoint() bool {
	return g.promise() == ha.LevelResume && g.CheckpointAge > max(minStaleAge, staleIntervals*g.Interval)
}
