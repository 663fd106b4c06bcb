package backup_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// This file tests what the shortest commands do.

// drive is a mount point at which disks take turns.
type drive struct {
	t    *testing.T
	path string
}

func newDrive(t *testing.T) drive { return drive{t, filepath.Join(t.TempDir(), "usb")} }

// plug mounts the disk with the given name, or none for "".
func (d drive) plug(disk string) {
	d.t.Helper()
	_ = os.Remove(d.path) // none may be mounted
	if disk == "" {
		return
	}

	err := os.MkdirAll(d.path+"-"+disk, 0o700)
	if err == nil {
		err = os.Symlink(d.path+"-"+disk, d.path)
	}
	if err != nil {
		d.t.Fatal(err)
	}
}

func wantBackups(n *agenttest.Agent, want int) {
	n.T.Helper()
	list, err := backupsOf(n).List(n.T.Context(), "web")
	if err != nil || len(list.Backups) != want {
		n.T.Errorf("want %d backups, got %+v, %v", want, list, err)
	}
}

func snapshotsOn(n *agenttest.Agent) string { return clitest.MustRun(n, "vmctl snapshot ls") }

func TestRetentionRemovesUnquiescedBackups(t *testing.T) {
	withTarget(t, func(t *testing.T, s *agenttest.Site) {
		ofEarlierRelease := api.BackupOptions{Description: "not quiesced"}
		_, err := backupsOf(s.A).Run(t.Context(), "web", ofEarlierRelease, agenttest.IgnoreProgress)
		s.Must(err)

		clitest.MustRun(s.A, "vmctl backup run web --schedule *:0/5 --quiesce --keep-last 1")
		time.Sleep(11 * time.Minute)
		if len(s.A.Logged("backup-not-quiesced")) < 2 {
			t.Error("the schedule has not run without a freeze")
		}
		wantBackups(s.A, 1)
	})
}

func TestBackupSnapshotGoesWithItsGuest(t *testing.T) {
	withTarget(t, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl snapshot create web mine")
		clitest.MustRun(s.A, "vmctl backup run web")
		time.Sleep(time.Minute) // the partner gets copies
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(10 * time.Second)

		clitest.MustRun(s.A, "vmctl vm rm web --force")
		time.Sleep(2 * time.Second)
		if left := snapshotsOn(s.A); strings.Contains(left, "backup-") {
			t.Errorf("the owner still has\n%s", left)
		}

		s.Start("b")
		time.Sleep(10 * time.Second)
		clitest.MustRun(s.B, "vmctl backup restore web --as copy")
		time.Sleep(2 * time.Minute)
		if left := snapshotsOn(s.B); strings.Contains(left, "backup-") || !strings.Contains(left, "mine") {
			t.Errorf("want only the user's snapshot, got\n%s", left)
		}
	})
}

func TestWaitingBackupOfRemovedGuestIsStillCopied(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		usb := newDrive(t)
		usb.plug("one")
		clitest.MustRun(s.A, "vmctl backup target add usb dir:"+usb.path)
		s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
		usb.plug("")
		if clitest.Run(s.A, "vmctl backup run web").Err() == nil {
			t.Fatal("the backup needs no disk")
		}

		time.Sleep(time.Minute)
		clitest.MustRun(s.A, "vmctl vm rm web --force")
		time.Sleep(2 * time.Minute)
		usb.plug("one")
		time.Sleep(7 * time.Minute)
		wantBackups(s.A, 1)
		if left := snapshotsOn(s.A); strings.Contains(left, "backup-") {
			t.Errorf("the snapshot stays after its copy:\n%s", left)
		}
	})
}

func TestGeneratedKeyOutlivesItsTarget(t *testing.T) {
	for name, lose := range map[string]func(s *agenttest.Site, dir string){
		"target rm": func(s *agenttest.Site, _ string) { clitest.MustRun(s.A, "vmctl backup target rm nas") },
		"apply": func(s *agenttest.Site, _ string) {
			file := filepath.Join(s.T.TempDir(), "site.yaml")
			s.Must(os.WriteFile(file, []byte("kind: backup-target\nname: nas\nstate: absent\n"), 0o600))
			clitest.MustRun(s.A, "vmctl apply -f "+file)
		},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				dir := t.TempDir()
				clitest.MustRun(s.A, "vmctl backup target add nas dir:"+dir)
				s.A.MustRun(agenttest.Spec("web", specs.ProtectNone))
				clitest.MustRun(s.A, "vmctl backup run web")
				lose(s, dir)

				s.Inject(agenttest.PowerCut, "a")
				time.Sleep(10 * time.Second)
				s.Must(os.Rename(dir, dir+"-moved"))
				clitest.MustRun(s.B, "vmctl backup target add other dir:"+dir+"-moved")
				wantBackups(s.B, 1)
			})
		})
	}
}

func TestResolvedConflictLosesNoKey(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		dirs := []string{t.TempDir(), t.TempDir()}
		s.CutLink("a", "b")
		time.Sleep(10 * time.Second)
		clitest.MustRun(s.A, "vmctl backup target add nas dir:"+dirs[0])
		clitest.MustRun(s.B, "vmctl backup target add nas dir:"+dirs[1])
		s.Heal()
		time.Sleep(20 * time.Second)

		clitest.MustRun(s.A, "vmctl cluster resolve backup-target/nas --keep a")
		clitest.MustRun(s.A, "vmctl backup target add former dir:"+dirs[1])
	})
}

func TestKeyIsShownOnce(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		usb := newDrive(t)
		usb.plug("one")
		first := clitest.MustRun(n, "vmctl backup target add usb dir:"+usb.path+" --key-file "+usb.path+".key")
		if !strings.Contains(first, "key: ") || !strings.Contains(first, "somewhere other than") {
			t.Errorf("the key or the advice is missing:\n%s", first)
		}

		usb.plug("two")
		second := clitest.MustRun(n, "vmctl backup target add usb dir:"+usb.path)
		if strings.Contains(second, "key: ") {
			t.Errorf("the key is shown again:\n%s", second)
		}
	})
}

func TestRestoreTakesNoOlderBackup(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		usb := newDrive(t)
		s.A.MustRun(agenttest.Spec("web", specs.ProtectNone))
		for _, disk := range []string{"one", "two"} {
			usb.plug(disk)
			clitest.MustRun(s.A, "vmctl backup target add usb dir:"+usb.path)
			clitest.MustRun(s.A, "vmctl backup run web")
			time.Sleep(time.Minute)
		}

		usb.plug("one")
		var hint string
		for _, flags := range []string{"", "--as copy", "--from usb", "--as copy --instant"} {
			result := clitest.Run(s.B, "vmctl backup restore web "+flags)
			_, hint, _ = strings.Cut(result.Stderr, "with --id ")
			if result.Err() == nil || hint == "" {
				t.Fatalf("%q is not refused: %s", flags, result.Output())
			}
		}
		clitest.MustRun(s.A, "vmctl backup restore web --id "+hint[:8])
	})
}

// withForeignBackup has the guest web, which runs on a, and a host outside the cluster that knows the target with its backup.
func withForeignBackup(t *testing.T, test func(t *testing.T, s *agenttest.Site, outsider *agenttest.Agent, id string)) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		outsider := s.AddHost("lab")
		options := api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir(), Key: "the key of the target"}
		for _, n := range []*agenttest.Agent{s.A, outsider} {
			_, err := backupsOf(n).AddPlace(t.Context(), options)
			s.Must(err)
		}

		spec := agenttest.Spec("web", specs.ProtectNone)
		spec.Autostart = true
		id := s.A.MustRun(spec)
		clitest.MustRun(s.A, "vmctl backup run web")
		test(t, s, outsider, id)
	})
}

func TestRestoreUnderAnotherNameWarnsOfTheAddressesInside(t *testing.T) {
	for _, flag := range []string{"--start", "--instant"} {
		t.Run(flag, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				_, err := backupsOf(s.A).AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
				s.Must(err)
				clitest.MustRun(s.A, "vmctl vm create web --memory 64M --protection none --nic bridge=br0 --start")
				clitest.MustRun(s.A, "vmctl backup run web")

				said := clitest.MustRun(s.A, "vmctl backup restore web --as copy "+flag)
				if !strings.Contains(said, "any static address inside copy are those of web") {
					t.Errorf("the restore says only: %s", said)
				}
			})
		})
	}
}

// The site fails a test in which a guest runs twice.
func TestRestoreStartsNoTwin(t *testing.T) {
	withForeignBackup(t, func(t *testing.T, s *agenttest.Site, outsider *agenttest.Agent, id string) {
		_, err := backupsOf(outsider).Restore(t.Context(), "web", api.BackupRestoreOptions{Instant: true}, agenttest.IgnoreProgress)
		outsider.WantRefusal(err, api.Unsafe, "--start")

		for range 2 { // the second reverts the stopped guest
			said := clitest.MustRun(outsider, "vmctl backup restore web")
			if !strings.Contains(said, "stays stopped") {
				t.Errorf("the restore does not say why: %s", said)
			}
		}

		powerCycle(s, "lab") // the guest has autostart

		clitest.MustRun(s.A, "vmctl vm rm web --force")
		clitest.MustRun(outsider, "vmctl backup restore web --start")
		s.WantExecution(id, vmtest.Execution{Host: "lab", Boot: 1})
		powerCycle(s, "lab")

		clitest.MustRun(s.A, "vmctl backup restore web") // the backup is its own, but the guest has gone to the other cluster
		s.WantExecution(id, vmtest.Execution{Host: "lab", Boot: 2})

		clitest.MustRun(outsider, "vmctl vm kill web")
		powerCycle(s, "lab")
		s.WantExecution(id, vmtest.Execution{Host: "lab", Boot: 3})
	})
}

func TestMovedDiskIsRestoredToItsPool(t *testing.T) {
	n := agenttest.New(t)
	n.MustCreateWithData("web")
	pool := t.TempDir()
	_, err := n.Storage.AddPool(t.Context(), api.PoolOptions{Name: "ssd", Location: "dir:" + pool})
	n.Must(err)
	clitest.MustRun(n, "vmctl vm disk move web disk0 ssd --force")
	clitest.MustRun(n, "vmctl backup target add nas dir:"+t.TempDir())
	clitest.MustRun(n, "vmctl backup run web")
	clitest.MustRun(n, "vmctl vm rm web")

	said := clitest.MustRun(n, "vmctl backup restore web")
	path := n.WantData("web")
	if !strings.HasPrefix(path, pool) || strings.Contains(said, "differs") {
		t.Errorf("the disk is %s, want it in %s: %s", path, pool, said)
	}
}

func TestImportStartsNoTwin(t *testing.T) {
	withForeignBackup(t, func(t *testing.T, s *agenttest.Site, outsider *agenttest.Agent, id string) {
		file := filepath.Join(t.TempDir(), "web.vmctl")
		clitest.MustRun(s.A, "vmctl export web "+file)
		said := clitest.MustRun(outsider, "vmctl import "+file)
		if !strings.Contains(said, "stays stopped") {
			t.Errorf("the import does not say why: %s", said)
		}
		powerCycle(s, "lab") // the guest has autostart

		clitest.MustRun(s.A, "vmctl vm rm web --force")
		clitest.MustRun(outsider, "vmctl vm rm web")
		clitest.MustRun(outsider, "vmctl import "+file+" --start")
		s.WantExecution(id, vmtest.Execution{Host: "lab", Boot: 1})
	})
}

func powerCycle(s *agenttest.Site, host string) {
	s.Inject(agenttest.PowerCut, host)
	s.Start(host)
	time.Sleep(10 * time.Second)
}

func TestRestoreKeepsTheStartOrder(t *testing.T) {
	for _, flags := range []string{"", "--instant"} {
		withTarget(t, func(t *testing.T, s *agenttest.Site) {
			s.A.MustCreate(agenttest.Spec("db", specs.ProtectNone))
			for _, command := range []string{"vm set web --after db", "backup run", "vm rm web --force", "vm rm db", "backup restore web " + flags} {
				clitest.MustRun(s.A, "vmctl "+command)
			}

			spec, _ := s.A.Guests.LookupSpec("web")
			if !slices.Equal(spec.Recovery.After, []string{"db"}) {
				t.Errorf("with %q, web starts after %q", flags, spec.Recovery.After)
			}
			clitest.MustRun(s.A, "vmctl backup restore db")
		})
	}
}

func TestBackupSnapshotGoesWithAShortLivedGuest(t *testing.T) {
	withTarget(t, func(t *testing.T, s *agenttest.Site) {
		time.Sleep(2 * time.Second)
		s.A.MustCreate(agenttest.Spec("db", specs.ProtectNone))
		clitest.MustRun(s.A, "vmctl backup run db")
		clitest.MustRun(s.A, "vmctl vm rm db --force")

		time.Sleep(2 * time.Second)
		left := snapshotsOn(s.A)
		if strings.Contains(left, "backup-") {
			t.Errorf("the owner still has\n%s", left)
		}
	})
}

func TestRestoreDoesNotWarnOfAFlagThatNobodyGave(t *testing.T) {
	n := agenttest.New(t)
	n.MustCreateWithData("web")
	clitest.MustRun(n, "vmctl vm set web --durable") // it also stays on after the level resume
	clitest.MustRun(n, "vmctl backup target add nas dir:"+t.TempDir())
	clitest.MustRun(n, "vmctl backup run web")
	clitest.MustRun(n, "vmctl vm rm web")

	said := clitest.MustRun(n, "vmctl backup restore web")
	if strings.Contains(said, "--durable") {
		t.Error(said)
	}
}
