package guests_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/cli/clitest"
	"vmctl/node/operation"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// addSharedPool adds the pool nas, and returns the directory of its volumes.
func addSharedPool(n *agenttest.Agent) string {
	n.Must(n.Pools.Add(n.T.Context(), "nas", "dir:"+n.T.TempDir(), pool.Options{Shared: true}))
	n.Pools.Refresh(n.T.Context())
	return n.Pools.SharedDirs()["nas"]
}

// leaveSharedVolume leaves what an interrupted move into a shared pool does.
func leaveSharedVolume(n *agenttest.Agent, id string) string {
	path := filepath.Join(addSharedPool(n), "half-moved.raw")
	n.Must(os.WriteFile(path, []byte("data"), 0o600))
	n.Must(n.Guests.Get(id).UpdateLocalState(func(p *records.LocalState) { p.Unused = []string{path} }))
	return path
}

// linkThinVolume returns the path of a disk in the thin pool vg/guests.
func linkThinVolume(n *agenttest.Agent, volume string) string {
	dir := disk.ThinPool{Group: "vg", Name: "guests"}.LinkDir(n.StateDir)
	n.Must(os.MkdirAll(dir, 0o700))
	path := filepath.Join(dir, volume+".raw")
	n.Must(os.Symlink(filepath.Join(n.T.TempDir(), "vmctl-"+volume), path))
	return path
}

func wantEventAbout(n *agenttest.Agent, kind, subject string) {
	n.T.Helper()
	logged := strings.Join(n.Logged(kind), "\n")
	if !strings.Contains(logged, subject) {
		n.T.Errorf("no event %s names %s: %s", kind, subject, logged)
	}
}

func TestFormerOwnerNamesALeftoverSharedVolume(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		path := leaveSharedVolume(s.B, id)

		s.Must(s.B.Guests.Get(id).DeleteUnusedDiskFiles())
		wantEventAbout(s.B, "files-left", path)
	})
}

func TestRemovalNamesALeftoverSharedVolume(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		path := leaveSharedVolume(n, n.MustCreate(agenttest.Spec("web", specs.ProtectNone)))

		clitest.MustRun(n, "vmctl vm rm web")
		if !disk.IsMissing(path) {
			wantEventAbout(n, "files-left", path)
		}
	})
}

func TestForcedRemovalNamesItsSharedDisks(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.InstallQEMUImg()
		dir := addSharedPool(n)
		spec := agenttest.Spec("web", specs.ProtectNone)
		spec.Disks = []specs.Disk{{Size: specs.MiB, Pool: "nas"}}
		v, err := n.Creator.Create(t.Context(), spec, false)
		n.Must(err)
		n.Must(os.Remove(filepath.Join(dir, disk.PoolMarker)))

		clitest.MustRun(n, "vmctl vm rm web --force")
		wantEventAbout(n, "files-left", v.Disks[0].Path)
	})
}

func TestLeavingHostNamesItsLogicalVolumes(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustCreate(agenttest.LargeSpec("web", specs.ProtectNone))
		diverged := filepath.Join(s.B.Layout(id).State, "kept-epoch-1")
		s.Must(os.MkdirAll(diverged, 0o700))
		s.Must(os.Symlink(linkThinVolume(s.B, "diverged"), filepath.Join(diverged, "disk0.moved.raw")))
		replica := vm.DiskFile{Path: linkThinVolume(s.B, "replica"), Format: specs.FormatRaw}
		s.Must(s.B.Guests.Get(id).UpdateLocalState(func(p *records.LocalState) { p.SetDiskFile("disk0", replica) }))

		clitest.MustRun(s.B, "vmctl cluster leave")
		wantEventAbout(s.B, "guest-left", "vg/vmctl-replica")
		wantEventAbout(s.B, "guest-left", "vg/vmctl-diverged")
	})
}

func TestInterruptedRemovalOfADiskNamesItsSharedVolume(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(agenttest.Spec("web", specs.ProtectNone)))
		path := filepath.Join(addSharedPool(n), "data.raw")
		n.Must(os.WriteFile(path, []byte("data"), 0o600))

		var removal operation.Stored[operation.DiskFileParams]
		removal.Kind, removal.Node = operation.RemoveDisk, n.Node
		removal.Params = operation.DiskFileParams{Disk: "data", File: path}
		n.Must(g.RemovedDisks.DisposeOfDisk(t.Context(), removal))
		wantEventAbout(n, "disk-removed", path)
	})
}

func TestKeptDiskNamesItsLogicalVolume(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(agenttest.Spec("web", specs.ProtectNone)))

		_, err := g.RemovedDisks.KeepDiskFile("data", vm.DiskFile{Path: linkThinVolume(n, "data"), Format: specs.FormatRaw})
		n.Must(err)
		wantEventAbout(n, "disk-removed", "vg/vmctl-data")
	})
}
