package checkpoint

import (
	"errors"
	"os"
	"testing"

	"vmctl/store/shmtest"
)

func TestViewOfAnEditedReplicaIsInvalid(t *testing.T) {
	config := replicaConfigIn(t.TempDir(), shmtest.TempDir(t))
	config.WatchesImages = true
	g := newScriptedOwner(t, 1, config)
	var err error
	g.s, err = OpenReplica(t.Context(), config)
	must(t, err)
	defer g.s.Close()
	for _, step := range []func() error{g.connectDisks, g.restartAgent, g.checkpointAtRest} {
		must(t, step())
	}
	defer g.disks.Close()

	view, err := g.s.OpenPointInTimeView(t.Context(), PointInTimeViewOptions{ID: "backup"})
	must(t, err)
	defer view.Close()
	must(t, view.CheckImages())

	must(t, os.Truncate(config.Disks[0].Path, sector))
	if err := view.CheckImages(); !errors.Is(err, ErrImageModified) {
		t.Errorf("the check returns %v", err)
	}
}
