package cluster

import (
	"slices"
	"testing"

	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestStoredPeersOfTheRelease(t *testing.T) { releasetest.ForEach(t, checkStoredPeers) }

func checkStoredPeers(t *testing.T, release releasetest.Release) {
	db := release.Open(t, "a/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
	releasetest.WholeTable(t, db, "peers", peerTable)
	releasetest.WholeTable(t, db, "tokens", tokenTable)

	for _, host := range slices.DeleteFunc(release.Nodes(), func(host string) bool { return host == "hq" }) { // which is in no cluster
		db := release.Open(t, host+"/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
		releasetest.WholeTable(t, db, "cluster", MembershipTable)
		releasetest.WholeTable(t, db, "node", nodeTable)

		members := NewMembers(db, transport.TCP{}, NewPresence(host))
		err := members.Load()
		if err != nil || members.Identity() == nil {
			t.Errorf("node %s has no identity: %v", host, err)
		}
	}
}

func TestStoredPinsOfTheRelease(t *testing.T) {
	releasetest.Since(t, releasetest.V040, checkStoredPins)
}

func checkStoredPins(t *testing.T, release releasetest.Release) {
	identities := map[string]*transport.TLSIdentity{}
	for _, host := range []string{"a", "b"} {
		db := release.Open(t, host+"/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
		members := NewMembers(db, transport.TCP{}, NewPresence(host))
		err := members.Load()
		if err != nil {
			t.Fatal(err)
		}
		identities[host] = members.Identity()
	}

	for host, identity := range identities {
		if !identity.Pins.IsComplete() || identity.Pins.AdmitsKey("another key") {
			t.Errorf("node %s admits keys that are not pinned: %+v", host, identity.Pins)
		}
		for member, other := range identities {
			if !identity.Pins.AdmitsKey(other.OwnPin().Key) {
				t.Errorf("node %s refuses the key of node %s", host, member)
			}
		}
	}
}
