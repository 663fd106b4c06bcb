package protocol

import (
	"maps"
	"slices"

	"vmctl/vm/specs"
)

// This file has all that release 0.5.0 must be sent or spared. It states no protocol, and reads flags instead.

// newerSettings lists the settings that a peer with the oldest protocol would ignore.
var newerSettings = []setting{
	{"no_udp_offloads", 6, func(s specs.Spec) bool { return s.NoUDPOffloads }},
	// That release obeys it, but stores it as unset. It is listed so that the copy that still has it wins.
	{"durable: false", release050, func(s specs.Spec) bool { return s.Protection.DeclinesDurable() }},
	// That release drops it, and never asks for it. It is listed for the same reason.
	{"allow_unencrypted", release050, func(s specs.Spec) bool { return s.Protection.AllowUnencrypted }},
	{"a disk's serial", 6, func(s specs.Spec) bool {
		return slices.ContainsFunc(s.Disks, func(d specs.Disk) bool { return d.Serial != "" })
	}},
	{"allow-in and allow-out", 6, specs.Spec.HasFirewall},
	{"the NIC options trunk, dhcp-server, any-address and host-access", 6, func(s specs.Spec) bool {
		return slices.ContainsFunc(s.NICs, specs.NIC.StatesPermissions)
	}},
}

// The protocols of the releases that state none.
const (
	release030 Number = 3
	release040 Number = 4
	release050 Number = 5
)

// stated returns the protocol that a peer has stated. Without one, it is that of 0.5.0 if the peer has that release's mark.
func stated(n Number, hasMark bool, otherwise Number) Number {
	switch {
	case n != Unknown:
		return n
	case hasMark:
		return release050
	}
	return otherwise
}

// OfHandshake returns the protocol of a connection's other end. A witness of 0.4.0 speaks exactly as one of 0.5.0 does, and
// a host differs only in what OfNode reads.
func OfHandshake(n Number, hasLineage bool) Number { return stated(n, hasLineage, release030) }

// OfJoin is like OfHandshake for a host that asks to join.
func OfJoin(n Number, flags JoinFlags) Number { return stated(n, flags.PinsKeys, release030) }

// OfNode returns the protocol of a host that has sent its records.
func OfNode(n Number, flags NodeFlags) Number {
	return stated(n, slices.Contains(flags.SpecFields, "locked"), release040)
}

// OfSite returns the protocol of a second site that has sent its greeting.
func OfSite(n Number, flags SiteGreetingFlags) Number {
	return stated(n, len(flags.Hardware) > 0, release040)
}

// KeepsHistory reports whether a node may have a history to exchange. Of any other, the audit events are read from its event log.
func (n Number) KeepsHistory() bool { return !n.IsBefore(release050 + 1) }

// KnowsEncryption reports whether a node may say which of its pools are encrypted, and refuse a replica for that reason.
func (n Number) KnowsEncryption() bool { return !n.IsBefore(release050 + 1) }

// yes is a flag that is always sent as true, and never read.
type yes struct{}

func (yes) MarshalMsgpack() ([]byte, error) { return []byte{0xc3}, nil }

func (*yes) UnmarshalMsgpack([]byte) error { return nil }

// NodeFlags is part of what a host advertises.
type NodeFlags struct {
	SpecFields []string `msgpack:"words,omitempty"`

	GrowsReplicas       yes `msgpack:"grows"`
	HasLedgers          yes `msgpack:"ledgers"`
	FinalizesMigrations yes `msgpack:"moves"`
	StoresSnapshots     yes `msgpack:"snapshots"`
	BuffersOutput       yes `msgpack:"holds"`
	SupportsS3Options   yes `msgpack:"buckets"`
	ListsGuestsLocally  yes `msgpack:"lists"`
	ChecksReplicas      yes `msgpack:"checks_replicas"`
	KeepsWrites         yes `msgpack:"keeps_writes"`
	KeepsPendingChanges yes `msgpack:"keeps_pending"`
	TakesOverInDrills   yes `msgpack:"drills"`
	AnswersProbes       yes `msgpack:"answers_probes"`
	ReplicatesToSites   yes `msgpack:"replicates_to_sites"`
	MergesSettings      yes `msgpack:"merges_settings"`
	Seats               yes `msgpack:"seats"`
}

// JoinFlags is part of a request to join a cluster.
type JoinFlags struct {
	PinsKeys   bool `msgpack:"pins_keys,omitempty"`
	Seats      yes  `msgpack:"seats"`
	TakesNames yes  `msgpack:"takes_names"`
}

// ReplicaFlags is part of the answer to a request to open a replica.
type ReplicaFlags struct {
	RetainsOldData yes `msgpack:"holds"`
	ReportsHoles   yes `msgpack:"holes"`
	PassesFlushes  yes `msgpack:"flushes"`
}

// MirrorFlags is part of the owner's first message on a stream of disk writes.
type MirrorFlags struct {
	AnnouncesResyncs yes `msgpack:"Holds"`
	ForwardsFlushes  yes `msgpack:"Flushes"`
}

// CheckpointFlags is part of the receiver's first message on a stream of checkpoints.
type CheckpointFlags struct {
	AcceptsConnections      yes `msgpack:"listens"`
	AcceptsConnectionDeltas yes `msgpack:"extends"`
	AcceptsCompressedState  yes `msgpack:"unpacks"`
	AcceptsS2               yes `msgpack:"quick"`
	AcceptsFullPrecopy      yes `msgpack:"drafts"`
	AcceptsPrecopy          yes `msgpack:"precopy"`
	AcceptsChangedLines     yes `msgpack:"lines"`
}

// SiteGreetingFlags is part of the first message to a second site.
type SiteGreetingFlags struct {
	Hardware []string `msgpack:"hardware,omitempty"`
}

// SiteStatusFlags is part of each status for a second site.
type SiteStatusFlags struct {
	CanResize yes `msgpack:"can_resize"`
}

// The values that this release sends. The other types of flags need none.
var (
	OwnNodeFlags         = NodeFlags{SpecFields: slices.Sorted(maps.Keys(specFields(specs.Spec{})))}
	OwnJoinFlags         = JoinFlags{PinsKeys: true}
	OwnSiteGreetingFlags = SiteGreetingFlags{Hardware: []string{"generation_id", "durable"}}
)

// countAs050 must agree with that release, because the count is part of a record's version and of the digest of a sync.
func countAs050(spec specs.Spec) (count int) {
	for _, isUsed := range specFields(spec) {
		if isUsed {
			count++
		}
	}
	return count
}

// specFields says which of the settings that 0.5.0 asks its peers about a spec uses.
func specFields(s specs.Spec) map[string]bool {
	anyDisk := func(uses func(specs.Disk) bool) bool { return slices.ContainsFunc(s.Disks, uses) }
	anyNIC := func(uses func(specs.NIC) bool) bool { return slices.ContainsFunc(s.NICs, uses) }

	return map[string]bool{
		"attachments":    len(s.Attachments) > 0,
		"boot":           len(s.Boot) > 0,
		"bus":            anyDisk(func(d specs.Disk) bool { return d.Bus != "" }),
		"cdroms":         len(s.CDROMs) > 0,
		"cloud_init":     s.CloudInit != nil,
		"description":    s.Description != "",
		"devices":        len(s.Devices) > 0,
		"firmware":       s.Firmware != "",
		"host_labels":    len(s.Recovery.HostLabels) > 0,
		"hotplug":        s.Hotplug != nil,
		"labels":         len(s.Labels) > 0,
		"limits":         !s.Limits.IsZero(),
		"max_cpus":       s.MaxCPUs != 0,
		"max_memory":     s.MaxMemory != 0,
		"model":          anyNIC(func(n specs.NIC) bool { return n.Model != "" }),
		"network_config": s.CloudInit != nil && s.CloudInit.NetworkConfig != "",
		"os":             s.OS != "",
		"pool":           anyDisk(func(d specs.Disk) bool { return d.Pool+d.ReplicaPool != "" }),
		"queues":         s.Queues != 0,
		"rename":         s.OriginalName != "",
		"replica_on":     s.Protection.ReplicaOn != "",
		"rules of cards": anyNIC(func(n specs.NIC) bool { return n.Network+n.Filter != "" || n.VLAN != 0 || len(n.IP) > 0 }),
		"slot":           anyDisk(func(d specs.Disk) bool { return d.Slot != 0 }) || anyNIC(func(n specs.NIC) bool { return n.Slot != 0 }),
		"tablet":         s.Tablet != nil,
		"template":       s.Template,
		"tpm":            s.TPM != nil,
		"vhost":          s.Vhost != nil,
		"virtio":         s.Virtio != "",

		"durable":            s.Protection.IsDurable(),
		"generation_id":      s.HasGenerationID(),
		"locked":             s.Locked,
		"sata_trim":          s.HasSATATrim(),
		"attachments on usb": slices.ContainsFunc(s.Attachments, specs.Attachment.IsOnUSB),

		"ft with vhost-net":                s.DivertsOutput(),
		"failback with protection restart": s.Recovery.Failback == specs.FailbackWhenSynced && s.Protection.Level == specs.ProtectRestart,
	}
}
