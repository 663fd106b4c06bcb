package guests_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// leaveTPMState writes the files that a run on a host leaves behind. stored is what has reached the TPM's disk.
func leaveTPMState(n *agenttest.Agent, id, state, stored string) (dir string) {
	dir = string(n.Layout(id).TPMStateDir())
	n.Must(os.MkdirAll(dir, 0o700))
	n.Must(os.WriteFile(filepath.Join(dir, "tpm2-00.permall"), []byte(state), 0o600))
	n.Must(os.WriteFile(filepath.Join(dir, "stored"), []byte("8 bytes:"+stored), 0o600))
	return dir
}

func TestRemovedTPMLeavesOnlyWhatIsKept(t *testing.T) {
	needtest.Programs(t, "swtpm")
	for _, removal := range []string{"vmctl vm set web --tpm=false", "vmctl snapshot restore web before --discard-current"} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			id := s.A.MustCreate(agenttest.LargeSpec("web", specs.ProtectRestart))
			clitest.MustRun(s.A, "vmctl snapshot create web before")
			clitest.MustRun(s.A, "vmctl vm set web --tpm")
			time.Sleep(10 * time.Second)
			dirs := []string{leaveTPMState(s.A, id, "new secret", "old secret"), leaveTPMState(s.B, id, "old secret", "old secret")}

			clitest.MustRun(s.A, removal)
			time.Sleep(10 * time.Second)
			for _, dir := range dirs {
				if !disk.IsMissing(dir) {
					t.Errorf("%s leaves %s", removal, dir)
				}
			}

			path := filepath.Join(s.A.StateDir, "removed", "web-tpm.permall")
			kept, _ := os.ReadFile(path)
			events := s.A.Logged("disk-removed")
			if string(kept) != "new secret" || len(events) != 2 || !strings.Contains(strings.Join(events, "\n"), path) {
				t.Errorf("after %s, the state that the disk lacks is %q, and the events are %q", removal, kept, events)
			}
			if events := s.B.Logged("disk-removed"); len(events) > 0 {
				t.Errorf("after %s, the partner says %q", removal, events)
			}
		})
	}
}

func TestTPMStateGoesWithTheDisks(t *testing.T) {
	needtest.Programs(t, "swtpm")
	for _, test := range []struct {
		level, command string
		hosts          int
		left           string // the host that loses its disks
	}{
		{specs.ProtectNone, "vmctl migrate web --to b", 2, "a"},
		{specs.ProtectRestart, "vmctl vm set web --protection none", 2, "b"},
		{specs.ProtectRestart, "vmctl vm set web --replica-on c", 3, "b"},
	} {
		agenttest.WithSite(t, test.hosts, func(t *testing.T, s *agenttest.Site) {
			spec := agenttest.LargeSpec("web", test.level)
			spec.TPM = new(true)
			if test.hosts > 2 {
				spec.Protection.ReplicaOn = "b"
			}
			id := s.A.MustCreate(spec)
			time.Sleep(10 * time.Second)

			left := map[string]*agenttest.Agent{"a": s.A, "b": s.B}[test.left]
			dir := leaveTPMState(left, id, "secret", "secret")
			time.Sleep(10 * time.Second)
			if disk.IsMissing(dir) {
				t.Fatalf("node %s has lost the state before %s", test.left, test.command)
			}

			clitest.MustRun(s.A, test.command)
			time.Sleep(time.Minute)
			if !disk.IsMissing(dir) {
				t.Errorf("%s leaves %s", test.command, dir)
			}
		})
	}
}
