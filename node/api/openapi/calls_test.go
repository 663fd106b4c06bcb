package openapi

import (
	"slices"
	"testing"

	"vmctl/node/api"
)

// The answers of a real pair are held against the document in node/e2e/console.
func TestEveryCallIsListed(t *testing.T) {
	var all struct {
		api.Snapshotter
		api.BackupKeeper
		api.Exporter
		api.Measurer
		api.Historian
		api.ImageKeeper
	}
	served := (&api.Backend{Snapshotter: all, Backups: all, Exporter: all, Measurer: all, Historian: all, Images: all}).Patterns()
	for _, c := range Calls() {
		if !slices.Contains(served, c.Pattern) {
			t.Errorf("%s is not served, or is listed twice", c.Pattern)
		}
		if served = slices.DeleteFunc(served, func(p string) bool { return p == c.Pattern }); c.Role == api.Look && c.Pattern[:4] != "GET " {
			t.Errorf("%s changes something", c.Pattern)
		}
	}
	if len(served) > 0 {
		t.Errorf("not listed: %q", served)
	}
}
