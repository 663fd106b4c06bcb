package dr

import (
	"bytes"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/store"
	"vmctl/store/releasetest"
)

// openRelease returns a Service on the database of a host of the release. Its site must hold only the guest held.
func openRelease(t *testing.T, release releasetest.Release, host, held string) (*Service, *store.DB) {
	t.Helper()
	db := release.Open(t, host+"/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
	s := New(t.Context(), service.Base{Node: host, Guests: guest.NewManager(guest.NodeDeps{})}, db, Deps{})
	releasetest.WholeSettings(t, db, "dr-claim", s.claims.table.All)
	releasetest.WholeSettings(t, db, "dr-progress", s.claims.progress.All)

	all, err := s.claims.standings()
	if err != nil || len(all) != 2 {
		t.Fatalf("node %s knows the guests %+v: %v", host, all, err)
	}
	for _, st := range all {
		isHeld := st.claim.IsOwn && st.claim.Stage == offsite.Held
		if isHeld != (st.name() == held) || !st.isReplicating() || st.rpo() != 10*time.Minute {
			t.Errorf("node %s has %s with the claim %+v and the RPO %v", host, st.name(), st.claim, st.rpo())
		}
	}
	return s, db
}

func TestStoredDialingSiteOfTheRelease(t *testing.T) {
	releasetest.Since(t, releasetest.V040, checkStoredDialingSite)
}

func checkStoredDialingSite(t *testing.T, release releasetest.Release) {
	for _, host := range []string{"a", "b"} {
		s, db := openRelease(t, release, host, "till")
		releasetest.WholeSettings(t, db, "dr-guest", s.claims.enabled.All)
		hq := releasetest.WholeSettings(t, db, "dr-site", s.sites.All)["hq"]
		if hq.Token != release.Shown(t, "dr-token") || len(hq.Hosts) != 1 || hq.Hosts[0].Pin == "" {
			t.Errorf("node %s has the site %+v", host, hq)
		}
	}
}

func TestStoredAcceptingSiteOfTheRelease(t *testing.T) {
	releasetest.Since(t, releasetest.V040, checkStoredAcceptingSite)
}

func checkStoredAcceptingSite(t *testing.T, release releasetest.Release) {
	s, db := openRelease(t, release, "hq", "books")
	releasetest.WholeSettings(t, db, "dr-source", s.sources.All)
	source := s.SourceOfToken(release.Shown(t, "dr-token"))
	if source != "leeds" {
		t.Errorf("the token belongs to the site %q", source)
	}

	backend := &repository.DirectoryBackend{Path: release.Path(t, "hq/dr/leeds")}
	opened, err := repository.Open(t.Context(), backend, repository.Options{})
	if err != nil {
		t.Fatal(err)
	}
	all, err := s.claims.standings()
	if err != nil {
		t.Fatal(err)
	}
	for _, st := range all {
		expectRecordedDisk(t, offsite.Inbox{Store: snapshot.NewStore(opened), Guest: st.id})
	}
}

func TestStoredSidecarsOfTheRelease(t *testing.T) {
	s, _ := openRelease(t, releasetest.V050, "hq", "books")
	dir := releasetest.V050.Path(t, "hq/dr/leeds")
	source, err := readSidecar[records.DRSource](filepath.Join(dir, sourceFileName))
	if err != nil || source.Node != "hq" || source.KeepDays != 7 {
		t.Errorf("the source is %+v: %v", source, err)
	}

	all, err := s.claims.standings()
	if err != nil {
		t.Fatal(err)
	}
	for _, st := range all {
		file, err := readSidecar[claimFile](filepath.Join(dir, claimFilePrefix+st.id))
		if err != nil || file.Name != st.name() || file.Claim.Compare(st.claim) != 0 {
			t.Errorf("%s has the claim %+v, and the file %+v: %v", st.name(), st.claim, file, err)
		}
	}
}

// expectRecordedDisk checks that each point has its receipt, and the disk with which the guest was created.
func expectRecordedDisk(t *testing.T, inbox offsite.Inbox) {
	t.Helper()
	contents, err := inbox.List(t.Context())
	if err != nil || len(contents.Points) == 0 {
		t.Fatalf("guest %s has no point: %v", inbox.Guest, err)
	}

	for _, point := range contents.Points {
		if point.Sequence == 0 || point.Generation == 0 || point.Taken.IsZero() || point.Received.IsZero() {
			t.Errorf("point %s has the receipt %+v", point.ID, point.Receipt)
		}

		disk, err := inbox.Store.OpenDisk(t.Context(), point.Key, "disk0")
		if err != nil {
			t.Fatal(err)
		}
		content := make([]byte, disk.Size())
		_, err = disk.ReadAt(content, 0)
		if err != nil || !bytes.Equal(content, bytes.Repeat([]byte{0, 1, 2, 3}, 1<<18)) {
			t.Errorf("point %s has another disk: %v", point.ID, err)
		}
	}
}
