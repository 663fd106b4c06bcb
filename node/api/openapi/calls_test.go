package openapi

import (
	"log/slog"
	"slices"
	"testing"

	"vmctl/node/api"
)

// fullBackend returns a backend that registers every route. Its implementations are nil, so each
// handler panics as soon as it has parsed the request.
func fullBackend() *api.Backend {
	var all struct {
		api.Snapshotter
		api.BackupKeeper
		api.Exporter
		api.Measurer
		api.Historian
		api.ImageKeeper
	}
	return &api.Backend{Snapshotter: all, Backups: all, Exporter: all, Measurer: all, Historian: all, Images: all, Log: slog.New(slog.DiscardHandler)}
}

func TestEveryCallIsListed(t *testing.T) {
	served := fullBackend().Patterns()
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
