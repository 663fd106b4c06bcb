package dr

import (
	"strings"
	"testing"

	"vmctl/node/offsite"
	"vmctl/node/service/agenttest"
	"vmctl/snapshot"
)

func TestRemovedSupersededSnapshotStaysRemoved(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		spec := tillWithCPUs(1)
		home := newDestination(n, spec, &spec)
		promotedAgain := home.standing().claim.Next(offsite.Tenure{Generation: 4, Holder: offsite.Acceptor}, false)
		n.Must(storeClaim(home.w.service, spec.UUID, promotedAgain.At(offsite.Released)))
		store, points, err := home.w.service.pointsOf(t.Context(), home.standing())
		n.Must(err)

		made := 0
		for range 2 {
			home.w.expireAtHome(t.Context(), home.standing(), points, points[0])
			list, err := store.ListOfGuest(t.Context(), spec.UUID)
			n.Must(err)
			for _, snap := range list {
				if strings.HasPrefix(snap.Name, "superseded-") {
					made++
					n.Must(store.Remove(t.Context(), snap.Key))
				}
			}
		}
		if made != 1 {
			t.Errorf("the snapshot was made %d times", made)
		}
	})
}

func TestFailedListingExpiresNothingAtHome(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		spec := tillWithCPUs(1)
		home := newDestination(n, spec, &spec)
		home.w.expireAtHome(t.Context(), home.standing(), nil, offsite.Point{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: "NEW"}}})

		_, points, err := home.w.service.pointsOf(t.Context(), home.standing())
		if err != nil || len(points) != 1 {
			t.Errorf("%d points are left: %v", len(points), err)
		}
	})
}
