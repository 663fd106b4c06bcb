package site_test

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/protocol"
	"vmctl/node/service/agenttest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

var guestData = bytes.Repeat([]byte("the guest's data"), 1<<16)

// encrypt puts all storage of the hosts on encrypted drives.
func encrypt(hosts ...*agenttest.Agent) {
	for _, host := range hosts {
		host.SetEncrypted("/")
	}
	settle()
}

// createWithData creates the stopped guest "db" on host a.
func createWithData(s *agenttest.Site, level string) (id string) {
	spec := agenttest.Spec("db", level)
	spec.Disks = []specs.Disk{{Name: "root", Size: specs.MiB, Format: specs.FormatRaw}}
	id = s.A.MustCreate(spec)
	s.Must(os.WriteFile(s.A.Show("db").Disks[0].Path, guestData, 0o600))
	time.Sleep(time.Minute)
	return id
}

// wantCopy checks whether a host has the data of db.
func wantCopy(host *agenttest.Agent, id string, want bool) {
	host.T.Helper()
	g := host.Guests.Get(id)
	content, err := os.ReadFile(g.DiskFile(g.Spec().Disks[0]).Path)
	if bytes.Equal(content, guestData) != want || (!want && err == nil) {
		host.T.Fatalf("%s has %d bytes of the disk: %v; want a copy: %v", host.Node, len(content), err, want)
	}
}

func wantConsentAsked(host *agenttest.Agent, command string) {
	host.T.Helper()
	result := clitest.Run(host, command)
	if result.ExitCode == 0 || !strings.Contains(result.Output(), "--allow-unencrypted") {
		host.T.Errorf("`%s` exits with %d: %s", command, result.ExitCode, result.Output())
	}
}

func TestReplicaStaysOnEncryptedHosts(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A, s.C)
		id := createWithData(s, specs.ProtectRestart)
		wantCopy(s.C, id, true)

		wantConsentAsked(s.A, "vmctl vm set db --replica-on b --force")
		wantConsentAsked(s.A, "vmctl migrate db --to b --force")
		wantConsentAsked(s.C, "vmctl node maintenance on --replicas")

		s.Inject(agenttest.PowerCut, "c")
		s.A.Restart() // the site must remember it
		settle()
		clitest.MustRun(s.A, "vmctl cluster remove c --confirm-off")
		time.Sleep(time.Minute)
		wantCopy(s.B, id, false)

		clitest.Follow(s.A, alarmText(s.A, "replica-unplaced"), "--allow-unencrypted")
		time.Sleep(time.Minute)
		wantCopy(s.B, id, true)
	})
}

func TestReplacementMustBeEncryptedToo(t *testing.T) {
	for name, remedy := range map[string]func(*agenttest.Site, string){
		"consent":    func(s *agenttest.Site, status string) { clitest.Follow(s.A, status, "--allow-unencrypted") },
		"encryption": func(s *agenttest.Site, _ string) { encrypt(s.B) },
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				encrypt(s.B)
				id := createWithData(s, specs.ProtectRestart)
				s.B.SetEncrypted()
				removeDead(s, s.B, s.A)
				join(s.B, s.A)
				time.Sleep(time.Minute)
				wantCopy(s.B, id, false)

				remedy(s, strings.Join(strings.Fields(clitest.Run(s.A, "vmctl status").Output()), " "))
				time.Sleep(5 * time.Minute)
				wantCopy(s.B, id, true)
			})
		})
	}
}

func TestDiskStaysInEncryptedPools(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		dir := t.TempDir()
		for _, host := range s.Agents {
			host.SetEncrypted(host.StateDir)
			clitest.MustRun(host, "vmctl pool add plain dir:"+dir)
		}
		createWithData(s, specs.ProtectRestart)

		wantConsentAsked(s.A, "vmctl vm disk move db root plain --force")
		wantConsentAsked(s.A, "vmctl vm disk move db root plain --replica --force")
	})
}

func TestOnlyCopyStaysOnItsEncryptedHost(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		id := createWithData(s, specs.ProtectNone)
		wantConsentAsked(s.A, "vmctl migrate db --force")
		clitest.Run(s.A, "vmctl node maintenance on")
		wantCopy(s.B, id, false)
		clitest.MustRun(s.A, "vmctl node maintenance off")
	})
}

// encryptLocal gives the pool local an encrypted drive of its own.
func encryptLocal(host *agenttest.Agent) {
	host.Must(os.MkdirAll(vm.GuestsDir(host.StateDir), 0o700))
	host.SetEncrypted(vm.GuestsDir(host.StateDir))
	settle()
}

// exposeLocal gives the pool local an unencrypted drive of its own.
func exposeLocal(host *agenttest.Agent) {
	host.Must(os.MkdirAll(vm.GuestsDir(host.StateDir), 0o700))
	host.SetUnencrypted(vm.GuestsDir(host.StateDir))
	settle()
}

func TestBootFilesStayOnAnEncryptedDriveOfLocal(t *testing.T) {
	for name, arrange := range map[string]func(*agenttest.Site){
		"plain systems":     func(s *agenttest.Site) { encryptLocal(s.A) },
		"encrypted systems": func(s *agenttest.Site) { exposeLocal(s.B); exposeLocal(s.Second); encrypt(s.A, s.B, s.Second) },
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				s.AddSecondSite()
				createWithSecrets(s, specs.ProtectNone)
				clitest.MustRun(s.A, "vmctl snapshot create db earlier") // or a plain system would get none
				arrange(s)
				clitest.MustRun(s.A, "vmctl vm set db --protection restart --force")
				time.Sleep(time.Minute)
				clitest.MustRun(s.A, "vmctl vm set db --protection none")
				clitest.MustRun(s.A, "vmctl snapshot create db first")
				backUp(s)

				wantConsentAsked(s.A, "vmctl migrate db --force")
				wantConsentAsked(s.A, "vmctl vm clone db copy1 --node b")
				wantConsentAsked(s.B, "vmctl snapshot clone db first copy2 --node b")
				wantConsentAsked(s.B, "vmctl backup restore db --as copy3")
				wantConsentAsked(s.A, "vmctl dr enable db")
				wantOnDrive(s.B, false, "secret-kernel", "secret-initrd")
			})
		})
	}
}

func TestEncryptedDriveOfLocalBesideAPlainSystem(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		createWithData(s, specs.ProtectNone)
		encryptLocal(s.A)
		wantConsentAsked(s.A, "vmctl migrate db --force")

		encryptLocal(s.B)
		clitest.MustRun(s.A, "vmctl migrate db --to b")
	})
}

func TestFilesStayOffAPlainDriveOfLocal(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		exposeLocal(s.B)
		encrypt(s.A, s.B)
		s.A.MustCreate(agenttest.Spec("diskless", specs.ProtectNone))
		wantConsentAsked(s.A, "vmctl migrate diskless --force")

		exposeLocal(s.A)
		s.A.MustCreate(agenttest.Spec("later", specs.ProtectNone)) // the site remembers that the first one was encrypted
		clitest.MustRun(s.A, "vmctl migrate later --to b")
	})
}

func oneLine(text string) string { return strings.Join(strings.Fields(text), " ") }

func TestFirstReplicaNeedsConsent(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		id := createWithData(s, specs.ProtectNone)
		said := clitest.Run(s.A, "vmctl vm set db --protection restart --force").Output()
		time.Sleep(time.Minute)
		for _, host := range s.Agents[1:] {
			wantCopy(host, id, false)
		}

		clitest.Follow(s.A, oneLine(said), "--allow-unencrypted")
		time.Sleep(time.Minute)
		wantCopy(s.Agent(s.A.Peers.PartnerOf(id)), id, true)
	})
}

func TestNewGuestSaysWhyItHasNoReplica(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		said := clitest.Run(s.A, "vmctl --node a vm create db --memory 64M --disk 1M").Output()
		time.Sleep(time.Minute)
		id := s.A.Show("db").UUID
		for _, host := range s.Agents[1:] {
			wantCopy(host, id, false)
		}
		if status := clitest.Run(s.A, "vmctl status").Output(); !strings.Contains(status, "--allow-unencrypted") {
			t.Errorf("the status is:\n%s", status)
		}

		clitest.Follow(s.A, oneLine(said), "--allow-unencrypted")
		time.Sleep(time.Minute)
		wantProtected(s)
	})
}

func TestFirstReplicaDoesNotGoToTheRelease(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A, s.B) // so that b accepts all, as that release does
		id := createWithData(s, specs.ProtectNone)
		info := s.A.Peers.Info("b")
		info.Protocol = protocol.Oldest
		s.B.PretendInfo(info)
		settle()

		clitest.MustRun(s.A, "vmctl vm set db --protection restart")
		time.Sleep(time.Minute)
		wantCopy(s.B, id, false)
		clitest.MustRun(s.A, "vmctl vm set db --allow-unencrypted")
		time.Sleep(5 * time.Minute)
		wantCopy(s.B, id, true)
	})
}

func TestExistingUnencryptedReplicaStays(t *testing.T) {
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		id := createWithData(s, specs.ProtectRestart)
		partner := s.Agent(s.A.Peers.PartnerOf(id))
		encrypt(s.A)
		partner.Restart()
		time.Sleep(time.Minute)
		if text := alarmText(s.A, "replica-unencrypted"); !strings.Contains(text, "db on node "+partner.Node) {
			t.Errorf("the alarm is %q", text)
		}

		clitest.MustRun(s.A, "vmctl migrate db")
		time.Sleep(time.Minute)
		clitest.MustRun(partner, "vmctl migrate db")
		time.Sleep(time.Minute)
		if r := s.A.Show("db").Redundancy; r.Lacks != "" {
			t.Errorf("the guest has %+v", r)
		}

		wantConsentAsked(s.A, "vmctl vm disk add db 1M")
		for _, host := range s.Agents[1:] {
			if host != partner {
				wantConsentAsked(s.A, "vmctl vm set db --force --replica-on "+host.Node)
			}
		}
		clitest.MustRun(s.A, "vmctl vm set db --allow-unencrypted")
		settle()
		wantProtected(s)
	})
}

func TestSnapshotsStayOnEncryptedHosts(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A, s.B)
		createWithData(s, specs.ProtectRestart)
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		wantSnapshot := func(want bool) {
			t.Helper()
			time.Sleep(2 * time.Minute)
			records, _ := filepath.Glob(filepath.Join(s.B.StateDir, "snapshots", "snapshots", "*"))
			if (len(records) > 0) != want {
				t.Fatalf("b has the snapshots %q; want any: %v", records, want)
			}
		}
		wantSnapshot(true)

		s.B.SetEncrypted()
		removeDead(s, s.B, s.A)
		clitest.MustRun(s.B, joinCommand(s.A)+" --allow-unencrypted")
		wantSnapshot(false)

		clitest.MustRun(s.A, "vmctl vm set db --allow-unencrypted")
		wantSnapshot(true)
	})
}
