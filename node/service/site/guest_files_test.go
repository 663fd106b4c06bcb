package site_test

import (
	"bytes"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// secrets are in the spec and the boot files of createWithSecrets.
var secrets = []string{"secret-argument", "secret-user-data", "secret-kernel", "secret-initrd"}

var rootDisk = specs.Disk{Name: "root", Size: specs.MiB, Format: specs.FormatRaw}

// createWithSecrets creates the stopped guest "db" on host a. Only one without disks can run.
func createWithSecrets(s *agenttest.Site, level string, disks ...specs.Disk) (id string) {
	spec := agenttest.Spec("db", level)
	spec.Disks = disks
	spec.Append = "key=secret-argument"
	spec.CloudInit = &cloudinit.CloudInit{UserData: "#!/bin/sh\necho secret-user-data\n"}
	spec.Kernel = filepath.Join(s.T.TempDir(), "kernel")
	spec.Initrd = filepath.Join(s.T.TempDir(), "initrd")
	s.Must(os.WriteFile(spec.Kernel, []byte("secret-kernel"), 0o600))
	s.Must(os.WriteFile(spec.Initrd, []byte("secret-initrd"), 0o600))
	id = s.A.MustCreate(spec)
	time.Sleep(time.Minute)
	return id
}

// wantOnDrive checks whether a thief finds each of the texts in a host's state directory.
func wantOnDrive(host *agenttest.Agent, want bool, texts ...string) {
	host.T.Helper()
	var all []byte
	host.Must(filepath.WalkDir(host.StateDir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			content, _ := os.ReadFile(path) // the agent may have just replaced it
			all = append(all, content...)
		}
		return nil
	}))
	for _, text := range texts {
		if bytes.Contains(all, []byte(text)) != want {
			host.T.Errorf("%s has %q on its drive: %v", host.Node, text, !want)
		}
	}
}

func wantBootsWithSecrets(host *agenttest.Agent, id string) {
	host.T.Helper()
	wantOnDrive(host, true, secrets...)
	if spec := host.Guests.Get(id).Spec(); spec.Append != "key=secret-argument" || !strings.Contains(spec.CloudInit.UserData, "secret") {
		host.T.Errorf("%s would boot the guest with %q and %+v", host.Node, spec.Append, spec.CloudInit)
	}
}

func TestSpecAndBootFilesStayOnEncryptedHosts(t *testing.T) {
	for name, remedy := range map[string]func(*agenttest.Site){
		"consent":    func(s *agenttest.Site) { clitest.MustRun(s.A, "vmctl vm set db --allow-unencrypted") },
		"encryption": func(s *agenttest.Site) { encrypt(s.Agents...) },
	} {
		t.Run(name, func(t *testing.T) {
			withSites(t, func(t *testing.T, s *agenttest.Site) {
				encrypt(s.A)
				id := createWithSecrets(s, specs.ProtectRestart, rootDisk)
				for _, host := range s.Agents[1:] {
					wantOnDrive(host, false, secrets...)
					if listed := clitest.MustRun(host, "vmctl vm ls"); !strings.Contains(listed, "db") {
						t.Errorf("%s lists:\n%s", host.Node, listed)
					}
				}
				if status := clitest.Run(s.A, "vmctl status").Output(); !strings.Contains(status, "--allow-unencrypted") {
					t.Errorf("the status is:\n%s", status)
				}

				remedy(s)
				time.Sleep(5 * time.Minute)
				wantBootsWithSecrets(s.Agent(s.A.Peers.PartnerOf(id)), id)
				wantProtected(s)
			})
		})
	}
}

func TestThirdHostStoresNoSecrets(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A, s.C)
		id := createWithSecrets(s, specs.ProtectRestart)
		s.Must(s.A.Do("db", "start"))
		clitest.MustRun(s.A, "vmctl vm set db --append key=secret-pending --pending")
		time.Sleep(time.Minute)

		s.Inject(agenttest.PowerCut, "a")
		time.Sleep(time.Minute)
		wantBootsWithSecrets(s.C, id)
		wantOnDrive(s.C, true, "secret-pending")
		if v := s.B.Show("db"); v.Owner != "c" || !s.C.Guests.Get(id).IsRunning() {
			t.Errorf("the guest is %s on %s", v.State, v.Owner)
		}
		wantOnDrive(s.B, false, append(secrets, "secret-pending")...)
	})
}

func TestEncryptedPoolIsNotEnoughForTheGuestsFiles(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		addDrives(s)
		s.B.SetEncrypted(filepath.Join(filepath.Dir(s.B.StateDir), "drive"))
		encrypt(s.A)
		createWithSecrets(s, specs.ProtectRestart, rootDisk)
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		time.Sleep(2 * time.Minute)
		wantOnDrive(s.B, false, secrets...)

		clitest.MustRun(s.A, "vmctl vm set db --protection none")
		wantConsentAsked(s.A, "vmctl migrate db --force")
	})
}

func TestRemovalSavesNoSnapshotOnAnUnencryptedHost(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A, s.C)
		createWithSecrets(s, specs.ProtectNone, rootDisk)
		clitest.MustRun(s.A, "vmctl snapshot create db first")
		s.Refuse("snapshots") // so that the snapshot does not follow its guest
		clitest.MustRun(s.A, "vmctl migrate db --to c")
		clitest.MustRun(s.A, "vmctl node maintenance on")
		s.Heal()

		wantConsentAsked(s.B, "vmctl cluster remove a")
		clitest.MustRun(s.C, "vmctl cluster remove a")
	})
}

func TestRegisteredGuestHasTheSecretsOfItsDirectory(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		id := createWithSecrets(s, specs.ProtectNone)
		saved := t.TempDir()
		s.Must(os.CopyFS(saved, os.DirFS(s.A.Layout(id).State)))
		s.Inject(agenttest.PowerCut, "a")
		settle()
		clitest.MustRun(s.B, "vmctl cluster remove a --confirm-off")
		s.Must(os.CopyFS(s.B.Layout(id).State, os.DirFS(saved)))
		s.B.Restart()
		settle()

		clitest.MustRun(s.B, "vmctl vm register db")
		wantBootsWithSecrets(s.B, id)
		s.Must(s.B.Do("db", "start"))
	})
}

func TestGuestNeverBootsFromPlaceholders(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		encrypt(s.A)
		spec := agenttest.Spec("db", specs.ProtectNone)
		spec.CloudInit = &cloudinit.CloudInit{User: "clerk", Password: "secret-password"}
		spec.Locked = true
		s.A.MustCreate(spec)
		settle()
		s.Inject(agenttest.PowerCut, "a")
		settle()
		clitest.MustRun(s.B, "vmctl cluster remove a --confirm-off")

		clitest.MustRun(s.B, "vmctl vm set db --locked=false") // which makes b its owner
		wantOutput(t, clitest.Run(s.B, "vmctl vm start db"), "kept from this unencrypted host")
	})
}
