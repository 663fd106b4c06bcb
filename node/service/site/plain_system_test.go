package site_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// partialEncryptions give a host an encrypted default pool, and leave a place plain that gets copies of its disks.
var partialEncryptions = map[string]func(*agenttest.Agent){
	"plain system": encryptLocal,
	"plain local": func(host *agenttest.Agent) {
		exposeLocal(host)
		encrypt(host)
		clitest.MustRun(host, "vmctl pool add vault dir:"+host.T.TempDir()+" --default --force")
	},
}

func wantPlainHostAlarm(host *agenttest.Agent, want bool) {
	host.T.Helper()
	time.Sleep(time.Minute)
	if alarms := host.ActiveAlarmKinds(); slices.Contains(alarms, "state-unencrypted") != want {
		host.T.Errorf("%s has the alarms %q", host.Node, alarms)
	}
}

func rawImage(t *testing.T, dir string) string {
	path := filepath.Join(dir, "image.raw")
	if err := os.WriteFile(path, make([]byte, specs.MiB), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// createWithUsersFile creates the stopped guest "db" on host a, with a disk that is a file in dir.
func createWithUsersFile(s *agenttest.Site, dir string) {
	spec := agenttest.Spec("db", specs.ProtectNone)
	spec.Disks = []specs.Disk{{Name: "root", Path: rawImage(s.T, dir), Format: specs.FormatRaw}}
	s.A.MustCreate(spec)
}

func TestEncryptedDiskNeedsAnEncryptedHost(t *testing.T) {
	for name, encryptPartly := range partialEncryptions {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				encryptPartly(s.A)
				const create = "vmctl vm create db --memory 64M --protection none --force --disk 1M,format=raw"
				wantConsentAsked(s.A, create)
				clitest.MustRun(s.A, create+" --allow-unencrypted")

				s.A.MustCreate(agenttest.Spec("web", specs.ProtectNone))
				const add = "vmctl vm disk add web 1M,format=raw --force"
				clitest.Follow(s.A, clitest.Run(s.A, add).Output(), "--allow-unencrypted")
				clitest.MustRun(s.A, add)
				wantPlainHostAlarm(s.A, false)
			})
		})
	}
}

func TestConvertedGuestNeedsAnEncryptedHost(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.A.InstallQEMUImg()
		encryptLocal(s.A)
		command := "vmctl import " + rawImage(t, t.TempDir()) + " --name db --memory 64M --force"
		wantConsentAsked(s.A, command+" --dry-run") // before anything is unpacked
		wantConsentAsked(s.A, command)
		clitest.MustRun(s.A, command+" --allow-unencrypted")
	})
}

func TestCopiesNeedAnEncryptedHost(t *testing.T) {
	for name, encryptPartly := range partialEncryptions {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				createWithData(s, specs.ProtectNone)
				encryptLocal(s.A)
				backUp(s)
				exported := filepath.Join(t.TempDir(), "db.vmctl")
				clitest.MustRun(s.A, "vmctl export db "+exported)
				clitest.MustRun(s.A, "vmctl vm rm db --force")
				encryptPartly(s.B)
				time.Sleep(time.Minute)

				for _, command := range []string{"backup restore db", "backup restore db --as copy", "backup test db", "import " + exported} {
					wantConsentAsked(s.B, "vmctl "+command+" --force")
				}
				clitest.MustRun(s.B, "vmctl import "+exported+" --name copy --allow-unencrypted")
			})
		})
	}
}

func TestExistingGuestOnAPlainSystemRaisesAnAlarm(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		createWithData(s, specs.ProtectRestart)
		encryptLocal(s.A)
		encryptLocal(s.B)
		wantPlainHostAlarm(s.A, true)
		wantPlainHostAlarm(s.B, true)
		backUp(s) // its backups continue

		encrypt(s.B)
		wantPlainHostAlarm(s.B, false)
		clitest.MustRun(s.A, "vmctl vm set db --allow-unencrypted")
		wantPlainHostAlarm(s.A, false)
	})
}

func TestCloneOfAUsersEncryptedFileStaysOutOfAPlainPool(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		plain := t.TempDir()
		s.A.SetUnencrypted(plain)
		encrypt(s.A)
		clitest.MustRun(s.A, "vmctl pool add plain dir:"+plain+" --default --force")
		createWithUsersFile(s, t.TempDir())
		clitest.MustRun(s.A, "vmctl snapshot create db first")

		for _, command := range []string{"vmctl vm clone db one", "vmctl snapshot clone db first two"} {
			wantConsentAsked(s.A, command)
			clitest.MustRun(s.A, command+" --allow-unencrypted")
		}
	})
}

func TestSingleHostWithAPlainSystemRaisesAnAlarm(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		alone := s.AddHost("x")
		clitest.MustRun(alone, "vmctl vm create db --memory 64M --force --disk 1M,format=raw")
		encryptLocal(alone)
		wantPlainHostAlarm(alone, true)
	})
}

func TestFailedDriveOfLocalIsNotTakenForAPlainOne(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		createWithUsersFile(s, t.TempDir())
		guests := vm.GuestsDir(s.A.StateDir)
		s.Must(os.Rename(guests, guests+".away"))
		s.Must(os.Symlink(guests, guests)) // every access fails
		wantPlainHostAlarm(s.A, false)
		if local, _ := s.A.Guests.Pools().Statuses().Find(specs.LocalPool); local.Problem == "" {
			t.Error("the pool has not failed")
		}
	})
}

func TestDiskDoesNotReturnToAPlainFile(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.A.InstallQEMUImg()
		plain := t.TempDir()
		s.A.SetUnencrypted(plain)
		encrypt(s.A)
		createWithUsersFile(s, plain)
		clitest.MustRun(s.A, "vmctl vm disk move db root --force "+t.TempDir())
		wantConsentAsked(s.A, "vmctl vm disk move db root original")
	})
}

func TestConsentOfACloneCoversItsMemory(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		s.A.MustRun(agenttest.Spec("db", specs.ProtectNone))
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		clitest.MustRun(s.A, "vmctl vm rm db --force")
		time.Sleep(time.Minute)

		const clone = "vmctl snapshot clone db first copy --memory --force"
		wantConsentAsked(s.B, clone)
		clitest.MustRun(s.B, clone+" --allow-unencrypted")
	})
}

func TestPlainGuestEntersAnEncryptedPoolOnlyOnAnEncryptedHost(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.A.InstallQEMUImg()
		createWithData(s, specs.ProtectNone)
		backUp(s)
		vault := t.TempDir()
		s.A.SetEncrypted(vault)
		clitest.MustRun(s.A, "vmctl pool add vault dir:"+vault+" --force")
		encryptLocal(s.B)

		wantConsentAsked(s.B, "vmctl backup restore db --as copy")
		wantConsentAsked(s.A, "vmctl pool drain local vault")
		const move = "vmctl vm disk move db root vault --force"
		clitest.Follow(s.A, clitest.Run(s.A, move).Output(), "--allow-unencrypted")
		clitest.MustRun(s.A, move)
	})
}
