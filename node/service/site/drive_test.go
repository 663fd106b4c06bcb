package site_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// addDrives gives each host the default pool "fast", and returns its directory on host a.
func addDrives(s *agenttest.Site) (dir string) {
	for _, host := range s.Agents {
		own := filepath.Join(filepath.Dir(host.StateDir), "drive")
		s.Must(os.Mkdir(own, 0o700))
		clitest.MustRun(host, "vmctl pool add fast dir:"+own+" --default")
	}
	settle()
	return filepath.Join(filepath.Dir(s.A.StateDir), "drive")
}

// openFilesBelow returns what would make umount fail.
func openFilesBelow(dir string) (open []string) {
	descriptors, _ := filepath.Glob("/proc/self/fd/*")
	for _, fd := range descriptors {
		if path, _ := os.Readlink(fd); strings.HasPrefix(path, dir) {
			open = append(open, path)
		}
	}
	return open
}

// TestReplaceADataDrive takes the steps of the manual's page.
func TestReplaceADataDrive(t *testing.T) {
	for _, variant := range []string{"new drive", "restarted agent", "same drive", "unencrypted drive"} {
		t.Run(variant, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				dir := addDrives(s)
				if variant == "unencrypted drive" {
					encrypt(s.A, s.B)
				}
				id := createWithData(s, specs.ProtectRestart)

				clitest.MustRun(s.A, "vmctl node maintenance on")
				settle()
				if len(openFilesBelow(dir)) == 0 {
					t.Fatal("the replica is not open")
				}
				clitest.MustRun(s.A, "vmctl pool detach fast")
				if variant == "restarted agent" {
					s.A.Restart()
				}
				time.Sleep(time.Minute)
				if open := openFilesBelow(dir); len(open) > 0 {
					t.Errorf("the agent keeps %q open", open)
				}
				if r := s.B.Show("db").Redundancy; !strings.Contains(r.Lacks, "detached") {
					t.Errorf("the guest has %+v", r)
				}

				attach := "vmctl pool add fast dir:" + dir
				if variant != "same drive" {
					s.Must(os.RemoveAll(filepath.Join(dir, "a")))
					s.A.SetEncrypted()
					attach += " --replace"
				}
				if out := clitest.MustRun(s.A, attach); !strings.Contains(out, "it is the default") {
					t.Errorf("the pool is no longer the default: %s", out)
				}
				if variant == "unencrypted drive" {
					time.Sleep(time.Minute)
					wantCopy(s.A, id, false)
					clitest.MustRun(s.A, "vmctl vm set db --allow-unencrypted")
					settle()
				}

				clitest.MustRun(s.A, "vmctl node maintenance off --failback")
				wantCopy(s.A, id, true)
				if v := s.A.Show("db"); v.Owner != "a" || v.Disks[0].Pool != "fast" {
					t.Errorf("the guest is on %s, with %+v", v.Owner, v.Disks)
				}
				time.Sleep(time.Minute)
				wantProtected(s)
			})
		})
	}
}

func TestReplaceADataDriveInAGrownCluster(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		dir := addDrives(s)
		id := createWithData(s, specs.ProtectRestart)
		if result := clitest.Run(s.A, "vmctl pool detach fast"); !strings.Contains(result.Stderr, "the stopped guest db") {
			t.Errorf("the command exits with %d: %s", result.ExitCode, result.Output())
		}

		clitest.MustRun(s.A, "vmctl node maintenance on --replicas")
		clitest.MustRun(s.A, "vmctl pool detach fast")
		if open := openFilesBelow(dir); len(open) > 0 {
			t.Errorf("the agent keeps %q open", open)
		}
		s.Must(os.RemoveAll(filepath.Join(dir, "a")))
		settle()

		clitest.MustRun(s.A, "vmctl pool add fast dir:"+dir+" --replace")
		clitest.MustRun(s.A, "vmctl node maintenance off --failback")
		wantCopy(s.A, id, true)
		time.Sleep(time.Minute)
		wantProtected(s)
	})
}

// TestReplaceTheSystemsDrive takes the steps of the manual's page on hosts that have only the pool local.
func TestReplaceTheSystemsDrive(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		id := createWithData(s, specs.ProtectRestart)
		running := s.A.MustRun(agenttest.Spec("pos", specs.ProtectResume))
		settle()
		if len(s.Agents) > 2 {
			clitest.MustRun(s.A, "vmctl node maintenance on --replicas")
		} else {
			clitest.MustRun(s.A, "vmctl node maintenance on")
		}
		clitest.MustRun(s.A, "vmctl node shutdown")
		settle()

		old := s.A.StateDir + ".old"
		s.Must(os.Rename(s.A.StateDir, old))
		s.Must(exec.Command("cp", "-a", old, s.A.StateDir).Run())
		if owner := s.Agent(s.B.Show("pos").Owner); !owner.Guests.Get(running).IsRunning() {
			t.Errorf("the guest does not run on %s", owner.Node)
		}
		s.Start("a")
		settle()

		clitest.MustRun(s.A, "vmctl node maintenance off --failback")
		time.Sleep(time.Minute)
		wantCopy(s.A, id, true)
		wantProtected(s)
		if !s.A.Guests.Get(running).IsRunning() {
			t.Error("the guest has not returned")
		}
	})
}

func TestOnlyCopyIsNotDetached(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		addDrives(s)
		createWithData(s, specs.ProtectRestart)
		s.Inject(agenttest.PowerCut, "a")
		settle()
		if result := clitest.Run(s.B, "vmctl pool detach fast"); !strings.Contains(result.Stderr, "only copy of db") {
			t.Errorf("the command exits with %d: %s", result.ExitCode, result.Output())
		}
	})
}

func TestCopyOfALostPoolIsNotDetached(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		dir := addDrives(s)
		createWithData(s, specs.ProtectRestart)
		s.Must(os.RemoveAll(dir))
		s.A.Pools.Refresh(t.Context())
		settle()
		if result := clitest.Run(s.B, "vmctl pool detach fast"); !strings.Contains(result.Stderr, "only copy of db") {
			t.Errorf("the command exits with %d: %s", result.ExitCode, result.Output())
		}
	})
}
