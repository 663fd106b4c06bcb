package records

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/store"
)

// FeatureSeats marks the database of a node that is or was in a grown cluster. An older vmctl would
// mistake the lease records of such a node for those of other guests.
const FeatureSeats = "seats"

// FeatureFastFailover marks the database of a node that has owned a guest with fast failover. An older
// vmctl would release such a guest's buffered output although the standby may have taken it over.
const FeatureFastFailover = "fast-failover"

// FeatureReusedNames marks the database of a node whose roster has had Installations. An older vmctl would drop them
// from each roster that it writes or passes on, and a new host would then stand in for its predecessor's votes.
const FeatureReusedNames = "reused-names"

// Features lists the database features that this version knows.
var Features = []string{FeatureSeats, FeatureFastFailover, FeatureReusedNames}

// Roster is the membership and the settings of a cluster that has grown beyond a pair. It changes
// only in etcd, by compare-and-swap. Each node stores a copy and passes it on, and so works without etcd.
type Roster struct {
	// Generation counts the etcd clusters that this cluster has had. Seed is the node that has
	// created the current one.
	Generation uint64 `msgpack:"generation"`
	Seed       string `msgpack:"seed"`
	Version    uint64 `msgpack:"version"`

	Members []RosterMember `msgpack:"members"`
	// Expelled lists the removed nodes whose names no other host has taken.
	Expelled []string `msgpack:"expelled,omitempty"`
	// Installations numbers the last host of each name that was used more than once. A later host has a higher number.
	Installations map[string]uint64 `msgpack:"installations,omitempty"`
	// Shrunk is set if the cluster is a pair again.
	Shrunk bool `msgpack:"shrunk,omitempty"`

	Etcd     []EtcdMember  `msgpack:"etcd,omitempty"`
	External *ExternalEtcd `msgpack:"external,omitempty"` // replaces the embedded etcd

	Witness        string        `msgpack:"witness,omitempty"` // ID of the witness that pairs may use
	Lease          time.Duration `msgpack:"lease,omitempty"`   // 0 means the default
	ReprotectAfter time.Duration `msgpack:"reprotect_after"`
}

// RosterMember is a node, with the address at which it has joined.
type RosterMember struct {
	Name string `msgpack:"name"`
	Addr string `msgpack:"addr"`
	// Token is the hash of the token with which the node has joined, so that two members cannot both accept it.
	Token string `msgpack:"token,omitempty"`
}

// EtcdMember is a node that runs a member of the embedded etcd.
type EtcdMember struct {
	Node string `msgpack:"node"`
	Addr string `msgpack:"addr"` // the node's address, from which etcd's ports follow
	// Added is the roster's version when the member was added. It tells a node's data directory from
	// that of an earlier membership.
	Added   uint64 `msgpack:"added"`
	Learner bool   `msgpack:"learner,omitempty"`
	// Installation is the node's entry in Roster.Installations when the member was added.
	Installation uint64 `msgpack:"installation,omitempty"`
}

// ExternalEtcd describes an etcd that vmctl does not run. The certificates and the key are in PEM format.
type ExternalEtcd struct {
	URLs []string `msgpack:"urls"`
	CA   string   `msgpack:"ca,omitempty"`
	Cert string   `msgpack:"cert,omitempty"`
	Key  string   `msgpack:"key,omitempty"`
}

// IsActive reports whether the roster belongs to a cluster rather than a pair. r may be nil.
func (r *Roster) IsActive() bool { return r != nil && !r.Shrunk }

// NewerThan reports whether r supersedes other. Either may be nil.
func (r *Roster) NewerThan(other *Roster) bool {
	if r == nil || other == nil {
		return r != nil
	}
	return cmp.Or(cmp.Compare(r.Generation, other.Generation), cmp.Compare(r.Seed, other.Seed), cmp.Compare(r.Version, other.Version)) > 0
}

// Has reports whether the named node is a member.
func (r *Roster) Has(node string) bool {
	return slices.ContainsFunc(r.Members, func(m RosterMember) bool { return m.Name == node })
}

// Expel removes a node for good. It does not modify the slices, which copies of the roster may share.
func (r *Roster) Expel(node string) {
	r.Members = slices.DeleteFunc(slices.Clone(r.Members), func(m RosterMember) bool { return m.Name == node })
	if !slices.Contains(r.Expelled, node) {
		r.Expelled = append(slices.Clone(r.Expelled), node)
	}
}

// Readmit gives the name of a former member to a new host.
func (r *Roster) Readmit(member RosterMember, installation uint64) {
	r.Expel(member.Name)
	r.Members, r.Expelled = append(r.Members, member), slices.DeleteFunc(slices.Clone(r.Expelled), func(node string) bool { return node == member.Name })
	installations := map[string]uint64{}
	maps.Copy(installations, r.Installations)
	installations[member.Name], r.Installations = installation, installations
}

// HasReusedNames reports whether a host has taken the name of a removed one; see FeatureReusedNames.
func (r *Roster) HasReusedNames() bool { return r != nil && len(r.Installations) > 0 }

// IsOfFormerHost reports whether an etcd member belongs to a host whose name another one has taken.
func (r *Roster) IsOfFormerHost(m EtcdMember) bool { return m.Installation != r.Installations[m.Node] }

// MergeMembership applies the joins and removals that only other has, and reports whether there were any. A later host of a
// name supersedes an earlier one, and a host's removal its join, so the result does not depend on their order.
func (r *Roster) MergeMembership(other *Roster) (changed bool) {
	for _, m := range other.Members {
		if other.Installations[m.Name] > r.Installations[m.Name] {
			r.Readmit(m, other.Installations[m.Name])
			changed = true
		} else if !r.Has(m.Name) && !slices.Contains(r.Expelled, m.Name) {
			r.Members, changed = append(slices.Clone(r.Members), m), true
		}
	}
	for _, node := range other.Expelled {
		if other.Installations[node] > r.Installations[node] {
			r.Readmit(RosterMember{Name: node}, other.Installations[node])
		}
		if other.Installations[node] == r.Installations[node] {
			changed = changed || !slices.Contains(r.Expelled, node)
			r.Expel(node)
		}
	}
	return changed
}

// Placement tells the nodes outside a guest's pair where the guest is. It is for display and
// routing: only the pair's lease records decide where the guest may run.
type Placement struct {
	Seat    uint64 `msgpack:"seat"`
	Owner   string `msgpack:"owner"`
	Partner string `msgpack:"partner"`
	// Settled is set once the copies that earlier seats have left on other nodes are not needed any more.
	Settled bool   `msgpack:"settled,omitempty"`
	Reason  string `msgpack:"reason,omitempty"` // why Partner was chosen
}

// The lease state of a node in a grown cluster. Leases holds the records of all its pairs.
var (
	PairConfigs = store.NewTable[ha.ClusterConfig]("pairs") // by partner
	SeatFloors  = store.NewTable[uint64]("floors")          // by UUID; see package ha/seat
)
