package repository

import (
	"slices"
	"testing"

	"vmctl/store/releasetest"
)

// TestStoredDamageOfTheRelease reads the directory work/ of a target in which a check has found a damaged pack.
func TestStoredDamageOfTheRelease(t *testing.T) {
	r := &Repository{backend: &DirectoryBackend{Path: releasetest.V050.Path(t, "damaged/usb")}}
	notices := got(r.notices(t.Context()))(t)

	listsOnePack := func(n notice) bool { return n.Kind == noticeDamaged && len(n.packs()) == 1 }
	if !slices.ContainsFunc(notices, listsOnePack) {
		t.Errorf("the notices are %+v", notices)
	}
}

func TestStoredCatalogOfTheRelease(t *testing.T) {
	backend := &DirectoryBackend{Path: releasetest.V050.Path(t, "hq/dr/leeds")}
	r := got(Open(t.Context(), backend, Options{MaintainCatalog: true}))(t)
	result := got(r.Check(t.Context(), true))(t)
	if result.Snapshots != 3 || result.Damaged > 0 || len(result.Broken) > 0 {
		t.Errorf("the check has the result %+v", result)
	}

	// Only the catalog knows of a record that is gone.
	must(t, backend.Remove(t.Context(), snapshotsDir+"96b45bb6b3d5c8fb587a920d0cf0ac30"))
	r = got(Open(t.Context(), backend, Options{MaintainCatalog: true}))(t)
	report := got(r.FindMissingRecords(t.Context()))(t)
	if len(report.Missing) != 1 {
		t.Errorf("the audit has the result %+v", report)
	}
}
