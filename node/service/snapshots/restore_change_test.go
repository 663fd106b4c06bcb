package snapshots_test

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

var ledgerData = []byte("the only copy of the ledger")

// withLaterDisk runs test with the stopped guest db on host a, which has got the disk ledger since its snapshot first.
func withLaterDisk(t *testing.T, hosts int, test func(*testing.T, *agenttest.Site)) {
	agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("db", specs.ProtectNone)
		spec.Disks = []specs.Disk{{Size: specs.MiB, Format: specs.FormatRaw}}
		s.A.MustCreate(spec)
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		addLedger(s)
		test(t, s)
	})
}

// addLedger gives db the disk ledger, and then a replica.
func addLedger(s *agenttest.Site) {
	clitest.MustRun(s.A, "vmctl vm disk add db 1M,name=ledger,format=raw")

	image, err := os.OpenFile(s.A.Show("db").Disks[1].Path, os.O_WRONLY, 0)
	s.Must(err)
	_, err = image.Write(ledgerData)
	s.Must(err)
	s.Must(image.Close())

	s.Must(s.A.Set("db", "protection: {level: restart}", false))
	time.Sleep(3 * time.Second)
}

func TestRestoreNamesAndKeepsALaterDisk(t *testing.T) {
	withLaterDisk(t, 2, func(t *testing.T, s *agenttest.Site) {
		var first []string
		onProgress := func(work api.SnapshotProgress) error {
			if first == nil {
				first = append([]string{work.Phase}, work.Warnings...)
			}
			return nil
		}
		_, err := s.A.Client.RestoreSnapshot(t.Context(), "db", "first", api.RestoreOptions{DiscardCurrent: true}, onProgress)
		s.Must(err)
		if !strings.Contains(strings.Join(first, "\n"), "disk ledger is removed") {
			t.Errorf("the restore begins with %q", first)
		}

		time.Sleep(time.Minute)
		path := filepath.Join(s.A.StateDir, "removed", "db-ledger.raw")
		data, err := os.ReadFile(path)
		if err != nil || !bytes.HasPrefix(data, ledgerData) {
			t.Errorf("the disk is not kept: %v", err)
		}
		if logged := strings.Join(s.A.Logged("disk-removed"), "\n"); !strings.Contains(logged, path) {
			t.Errorf("the events say %q", logged)
		}
	})
}

// withReplacedDisk is like withLaterDisk, but the snapshot first has an earlier, empty disk named ledger.
func withReplacedDisk(t *testing.T, hosts int, test func(*testing.T, *agenttest.Site)) {
	agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("db", specs.ProtectNone)
		spec.Disks = []specs.Disk{{Size: specs.MiB, Format: specs.FormatRaw}}
		s.A.MustCreate(spec)
		clitest.MustRun(s.A, "vmctl vm disk add db 1M,name=ledger,format=raw")
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		clitest.MustRun(s.A, "vmctl vm disk rm db ledger --delete")
		addLedger(s)
		test(t, s)
	})
}

func TestRestoreKeepsALaterDiskOfTheSameName(t *testing.T) {
	withReplacedDisk(t, 2, func(t *testing.T, s *agenttest.Site) {
		restore := func() string {
			work, err := s.A.Client.RestoreSnapshot(t.Context(), "db", "first", api.RestoreOptions{DiscardCurrent: true}, agenttest.IgnoreProgress)
			s.Must(err)
			return strings.Join(work.Warnings, "\n")
		}
		if said := restore(); !strings.Contains(said, "disk ledger is removed") {
			t.Errorf("the restore says %q", said)
		}

		time.Sleep(time.Minute)
		kept, err := os.ReadFile(filepath.Join(s.A.StateDir, "removed", "db-ledger.raw"))
		if err != nil || !bytes.HasPrefix(kept, ledgerData) {
			t.Errorf("the later disk is not kept: %v", err)
		}
		restored, err := os.ReadFile(s.A.Show("db").Disks[1].Path)
		if err != nil || bytes.HasPrefix(restored, ledgerData) {
			t.Errorf("the earlier disk is not restored: %v", err)
		}

		if said := restore(); strings.Contains(said, "ledger") {
			t.Errorf("the restore of the same disk says %q", said)
		}
	})
}

func TestPartnerGetsThePreviousStateBeforeItLosesADisk(t *testing.T) {
	test := func(t *testing.T, s *agenttest.Site) {
		work, err := s.A.Client.RestoreSnapshot(t.Context(), "db", "first", api.RestoreOptions{}, agenttest.IgnoreProgress)
		s.Must(err)

		kept, err := s.A.Client.Snapshot(t.Context(), "db", work.Kept)
		s.Must(err)
		if len(kept.Nodes) != 2 || len(kept.Disks) != 2 {
			t.Errorf("the previous state is on %q, with the disks %v", kept.Nodes, kept.Disks)
		}
	}
	for _, hosts := range []int{2, 3} {
		withLaterDisk(t, hosts, test)
		withReplacedDisk(t, hosts, test)
	}
}

// A running guest would be paused for as long as the restore waits.
func TestRestoreDoesNotWaitForALostPartner(t *testing.T) {
	withLaterDisk(t, 2, func(t *testing.T, s *agenttest.Site) {
		time.Sleep(time.Minute) // until b has the first snapshot
		s.OnStep(func(step agenttest.Step) *agenttest.Fault {
			if step.Host == "a" && strings.Contains(step.Subject, "PUT") {
				return &agenttest.Fault{Kind: agenttest.Isolation, Hosts: []string{"b"}}
			}
			return nil
		})
		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()

		_, err := s.A.Client.RestoreSnapshot(ctx, "db", "first", api.RestoreOptions{}, agenttest.IgnoreProgress)
		s.Must(ctx.Err())
		s.A.WantRefusal(err, api.Unsafe, "cannot get a snapshot of it")
	})
}

func TestRestoreKeepsTheVLAN(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectNone)
		spec.NICs = []specs.NIC{{Bridge: "br0"}}
		id := s.A.MustRun(spec)
		clitest.MustRun(s.A, "vmctl snapshot create web first")
		s.Must(s.A.Do("web", api.Kill))
		s.Must(s.A.Set("web", "nics: [{bridge: br1, vlan: 66}]", false))

		clitest.MustRun(s.A, "vmctl snapshot restore web first")
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 1})
		if nic := s.A.Guests.Get(id).Spec().NICs[0]; nic.Bridge != "br1" || nic.VLAN != 66 {
			t.Errorf("the guest has left its quarantine: %+v", nic)
		}
	})
}

// The restored disks have a network file for the NIC that is gone, and cloud-init replaces it only in a new instance.
func TestRestoreWithoutARemovedNICIsANewInstance(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		spec := agenttest.Spec("web", specs.ProtectNone)
		spec.NICs = []specs.NIC{{Bridge: "br0"}, {Bridge: "br1"}}
		spec.CloudInit = new(cloudinit.CloudInit)
		n.MustCreate(spec)
		g := n.Guests.Get(n.Show("web").UUID)
		seen := g.Spec().CloudInit.Revision
		clitest.MustRun(n, "vmctl snapshot create web first")
		clitest.MustRun(n, "vmctl vm nic rm web 0")

		clitest.MustRun(n, "vmctl snapshot restore web first")
		restored := g.Spec()
		if len(restored.NICs) != 1 || restored.CloudInit.Revision <= seen {
			t.Errorf("the guest has %d NICs, and the revision %d after %d", len(restored.NICs), restored.CloudInit.Revision, seen)
		}
	})
}

func TestMemoryDoesNotBringBackUserNetworking(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectNone)
		spec.NICs = []specs.NIC{{Type: specs.NICUser}}
		id := s.A.MustRun(spec)
		clitest.MustRun(s.A, "vmctl snapshot create web first")
		s.Must(s.A.Do("web", api.Kill))
		s.Must(s.A.Set("web", "nics: [{bridge: br0, vlan: 66}]", false))

		_, err := s.A.Client.RestoreSnapshot(t.Context(), "web", "first", api.RestoreOptions{}, agenttest.IgnoreProgress)
		s.A.WantRefusal(err, api.Unsafe, "--no-memory")

		clitest.MustRun(s.A, "vmctl snapshot restore web first --no-memory")
		if nic := s.A.Guests.Get(id).Spec().NICs[0]; nic.VLAN != 66 {
			t.Errorf("the guest has left its quarantine: %+v", nic)
		}
	})
}

func TestRestoreNoticesAnAddressThatWasTakenMeanwhile(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectNone)
		spec.NICs = []specs.NIC{{Bridge: "br0", MAC: "52:54:00:00:00:01"}}
		s.A.MustCreate(spec)
		clitest.MustRun(s.A, "vmctl snapshot create web first")
		s.Must(s.A.Set("web", `nics: [{bridge: br0, mac: "52:54:00:00:00:02"}]`, false))

		spec.Name = "successor"
		err := restoreWith(t.Context(), s.A, "web", api.RestoreOptions{}, onceOnProgress(func() { s.A.MustCreate(spec) }))
		s.A.WantRefusal(err, api.Unsafe, "which guest successor")
	})
}

// TestPreviousStateIsTheLast has a stopped guest's disk change while the snapshot's disks are written.
func TestPreviousStateIsTheLast(t *testing.T) {
	withLaterDisk(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.Must(s.A.Set("db", "protection: {level: none}", false))
		path := s.A.Show("db").Disks[0].Path
		lastWrite := bytes.Repeat([]byte("last"), int(specs.MiB)/4)
		write := func(work api.SnapshotProgress) {
			if work.Phase == api.SnapshotRestoring && len(s.A.Logged("snapshot-taken")) == 2 {
				s.Must(os.WriteFile(path, lastWrite, 0o600))
			}
		}
		s.Must(restoreWith(t.Context(), s.A, "db", api.RestoreOptions{}, write))

		clitest.MustRun(s.A, "vmctl snapshot clone db "+snapshotNames(s.A, "db")[1]+" before")
		data, err := os.ReadFile(s.A.Show("before").Disks[0].Path)
		if err != nil || !bytes.Equal(data, lastWrite) {
			t.Errorf("the previous state lacks the last write: %v", err)
		}
	})
}

func snapshotNames(n *agenttest.Agent, guest string) (names []string) {
	list, err := n.Client.Snapshots(n.T.Context(), guest)
	n.Must(err)
	for _, snap := range list {
		names = append(names, snap.Name)
	}
	return names
}

// atLastSnapshot returns a function for a restore's progress that calls f when the previous state is captured.
func atLastSnapshot(f func()) func(api.SnapshotProgress) {
	return func(work api.SnapshotProgress) {
		if work.Phase == api.SnapshotTaking && strings.HasPrefix(work.Snapshot, "before-restore-") {
			f()
		}
	}
}

func TestGuestIsPausedFromItsLastSnapshotOn(t *testing.T) {
	withSnapshot(t, func(t *testing.T, s *agenttest.Site, id string) {
		var state string
		s.Must(restoreWith(t.Context(), s.A, "web", api.RestoreOptions{}, atLastSnapshot(func() { state = s.A.Show("web").State })))
		if state != "paused" {
			t.Errorf("the guest is %s while its previous state is saved", state)
		}

		names := snapshotNames(s.A, "web")
		if len(names) != 2 || !slices.Contains(names, "first") {
			t.Fatalf("the snapshots are %q", names)
		}
		clitest.MustRun(s.A, "vmctl snapshot restore web "+names[1]+" --discard-current")
		if state := s.A.Show("web").State; state != "running" {
			t.Errorf("the previous state resumes as %s", state)
		}
	})
}

func TestInterruptedRestoreDoesNotLeaveTheGuestPaused(t *testing.T) {
	for name, interrupt := range map[string]func(*agenttest.Site){
		"cancelled":    func(*agenttest.Site) {},
		"agent killed": func(s *agenttest.Site) { s.A.Restart() },
		"power cut":    func(s *agenttest.Site) { time.Sleep(time.Second); s.Inject(agenttest.PowerCut, "a") },
	} {
		t.Run(name, func(t *testing.T) {
			withSnapshot(t, func(t *testing.T, s *agenttest.Site, id string) {
				s.Must(s.A.Set("web", "protection: {level: resume}", false))
				time.Sleep(3 * time.Second)

				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				err := restoreWith(ctx, s.A, "web", api.RestoreOptions{}, atLastSnapshot(func() {
					interrupt(s)
					cancel()
				}))
				if err == nil {
					t.Fatal("the restore was not interrupted")
				}

				time.Sleep(30 * time.Second)
				v, err := s.B.Client.VM(t.Context(), "web")
				if err != nil || v.State != "running" {
					t.Errorf("the guest is %s: %v", v.State, err)
				}
			})
		})
	}
}
