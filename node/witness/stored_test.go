package witness

import (
	"testing"

	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestStoredPinsOfTheRelease(t *testing.T) { releasetest.ForEach(t, checkStoredPins) }

func checkStoredPins(t *testing.T, release releasetest.Release) {
	db := release.Open(t, "witness/"+databaseName, store.Options{})
	self := releasetest.WholeTable(t, db, "witness", selfTable)[selfKey]
	_, err := transport.ParseWitnessKeyPair(self.Cert, self.Key)
	if err != nil {
		t.Fatal(err)
	}

	for _, enrolled := range releasetest.WholeTable(t, db, "clusters", clusterTable) {
		hasPins := len(enrolled.Pins) == 2 && enrolled.Pins.IsComplete()
		if enrolled.Name != "shop" || hasPins != release.IsSince(releasetest.V040) {
			t.Errorf("cluster %s has the pins %+v", enrolled.Name, enrolled.Pins)
		}
	}
}
