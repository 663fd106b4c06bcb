package replication

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func TestReplicaFollowsItsPool(t *testing.T) {
	copyAndRemove := func(from, to string) error {
		err := os.CopyFS(to, os.DirFS(from))
		if err != nil {
			return err
		}
		return os.RemoveAll(from)
	}

	for name, c := range map[string]struct {
		move      func(from, to string) error
		isNoticed bool // the agent checks the replica before the user names the new path
		isReady   bool
	}{
		"renamed":              {os.Rename, false, true},
		"renamed, and noticed": {os.Rename, true, true},
		"copied":               {copyAndRemove, false, false},
	} {
		t.Run(name, func(t *testing.T) {
			from, to := t.TempDir(), filepath.Join(t.TempDir(), "new")
			s := newReplicaInPool(t, from)
			must(t, c.move(from, to))
			if c.isNoticed {
				s.closeIfDamaged(t.Context())
			}

			move, err := s.host.Pools.PlanMove(t.Context(), "fast", "dir:"+to, pool.Options{})
			must(t, err)
			must(t, s.host.Pools.BeginMove(*move))
			must(t, s.FollowPoolMove(t.Context(), *move))

			damage := s.CheckReplicaIntact(t.Context())
			if isReady := s.candidate(t.Context()).Ready; isReady != c.isReady {
				t.Errorf("ready for a failover is %v, and the damage is %v", isReady, damage)
			}
		})
	}
}

// newReplicaInPool is like newCompleteReplica, with the image in a pool named fast.
func newReplicaInPool(t *testing.T, root string) *testSecondary {
	s, _ := newRestartReplica(t)
	s.Close()
	must(t, s.RemoveReplica())
	s.opened = nil

	var err error
	s.host.Pools, err = pool.Open(s.host.DB, "a", t.TempDir(), func(string) {})
	must(t, err)
	must(t, s.host.Pools.Add(t.Context(), "fast", "dir:"+root, pool.Options{}))
	file := vm.DiskFile{Path: filepath.Join(root, "a", "disk0.raw"), Format: specs.FormatRaw}
	must(t, os.WriteFile(file.Path, nil, 0o600))
	s.put(func(p *records.LocalState) { p.SetDiskFile("disk0", file) })

	rep, err := s.open(t.Context())
	must(t, err)
	must(t, rep.MarkDisksConsistent(time.Now()))
	return s
}
