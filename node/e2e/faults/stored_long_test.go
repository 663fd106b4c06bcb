//go:build long

package faults

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/store/needtest"
	"vmctl/store/releasetest"
)

// archivedSite is an archive of store/releasetest at the paths and addresses at which it was recorded.
type archivedSite struct {
	t          *testing.T
	namespaces int // the process that holds them, and whose end takes all others with it
}

var archivedPorts = map[string]int{"a": 7160, "b": 7180, "x": 7200, "y": 7220, "z": 7240}

func unpackSite(t *testing.T, release releasetest.Release) archivedSite {
	needtest.Lab(t)
	archive := filepath.Join("../../../store/releasetest/testdata", string(release)+".tar.gz")
	const script = `ip link set lo up; mount -t tmpfs none /dev/shm; mount -t tmpfs -o mode=755 none /srv
		tar -xzf "$0" -C /srv; echo ready; exec sleep infinity`
	holder := exec.CommandContext(t.Context(), "unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-ec", script, archive)
	output, err := holder.StdoutPipe()
	if err == nil {
		err = holder.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = holder.Wait() })

	_, err = bufio.NewReader(output).ReadString('\n')
	if err != nil {
		t.Fatalf("unpack %s: %v", archive, err)
	}
	return archivedSite{t: t, namespaces: holder.Process.Pid}
}

// try runs a shell command, in which $0 is vmctl, and returns its standard output.
func (s archivedSite) try(script string) (string, error) {
	ns := fmt.Sprintf("/proc/%d/ns/", s.namespaces)
	cmd := exec.CommandContext(s.t.Context(), "nsenter", "--net="+ns+"net", "--mount="+ns+"mnt", "--pid="+ns+"pid_for_children",
		"sh", "-ec", script, currentBinary)
	var complaints strings.Builder
	cmd.Stderr = &complaints
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s%s", script, err, out, &complaints)
	}
	return string(out), nil
}

func (s archivedSite) shell(script string) string {
	s.t.Helper()
	out, err := s.try(script)
	if err != nil {
		s.t.Fatal(err)
	}
	return out
}

func onHost(host, command string) string {
	return `"$0" --socket /srv/run/` + host + "/vmctl.sock " + command
}

func (s archivedSite) vmctl(host, command string) string {
	s.t.Helper()
	return s.shell(onHost(host, command))
}

func (s archivedSite) await(host string, condition func() error) {
	s.t.Helper()
	err := lab.Eventually(s.t.Context(), time.Minute, condition)
	if err != nil {
		s.t.Fatalf("%v\n%s", err, s.shell("tail -n 40 /srv/"+host+".log; "+onHost(host, "status || true")))
	}
}

func (s archivedSite) awaitSuccess(host, command string) {
	s.t.Helper()
	s.await(host, func() error {
		_, err := s.try(onHost(host, command))
		return err
	})
}

func (s archivedSite) start(hosts ...string) {
	s.t.Helper()
	for _, host := range hosts {
		s.shell(fmt.Sprintf(`"$0" node run --name %[1]s --listen 127.0.0.1:%[2]d --accel tcg --state-dir /srv/%[1]s \
			--runtime-dir /srv/run/%[1]s --ram-dir /dev/shm/%[1]s >/srv/%[1]s.log 2>&1 &`, host, archivedPorts[host]))
		s.awaitSuccess(host, "node status")
	}
}

// awaitGuest returns the guest once it meets the condition.
func (s archivedSite) awaitGuest(host, name string, condition func(api.VM) bool) (guest api.VM) {
	s.t.Helper()
	s.await(host, func() error {
		guest = api.VM{}
		out, err := s.try(onHost(host, "--output json vm show "+name))
		if err == nil {
			err = json.Unmarshal([]byte(out), &guest)
		}
		if err == nil && !condition(guest) {
			err = fmt.Errorf("%s is %s on %s, and its replica is %+v", name, guest.State, guest.Owner, guest.Replica)
		}
		return err
	})
	return guest
}

func isRunning(guest api.VM) bool { return guest.State == "running" }

func isSynced(guest api.VM) bool {
	return isRunning(guest) && guest.Replica != nil && guest.Replica.State == "synced"
}

// expectData checks that a guest's disk has the content with which all were created.
func (s archivedSite) expectData(host, name string) {
	s.t.Helper()
	guest := s.awaitGuest(host, name, func(api.VM) bool { return true })
	s.shell("qemu-img compare -U /srv/shown/disk.raw " + guest.Disks[0].Path)
}

// TestSitesOfTheArchives starts the current version on the hosts of the releases whose archives have all their files.
func TestSitesOfTheArchives(t *testing.T) {
	for _, release := range []releasetest.Release{releasetest.V010, releasetest.V020, releasetest.V030} {
		t.Run(string(release), func(t *testing.T) {
			s := unpackSite(t, release)
			s.checkPair()
			if release != releasetest.V010 {
				s.checkRepositories()
				s.checkUserFile()
			}
			if release == releasetest.V030 {
				s.expectData("a", "cache")
				s.checkGrownCluster()
			}
		})
	}
}

func (s archivedSite) checkPair() {
	s.shell(`"$0" witness run --listen 127.0.0.1:7150 --state-dir /srv/witness >/srv/witness.log 2>&1 &`)
	s.start("b")
	s.awaitSuccess("b", "ha promote bank --confirm-peer-off") // from its stored replica
	s.awaitGuest("b", "bank", isRunning)
	s.expectData("b", "bank")

	s.start("a")
	for _, name := range []string{"bank", "books", "till"} {
		s.awaitGuest("a", name, isSynced)
		s.vmctl("a", "vm verify "+name)
		s.expectData("a", name)
	}
	s.vmctl("a", "vm start web")
	s.expectData("a", "web")

	s.awaitSuccess("a", "cluster rotate-keys") // it needs the pins of all keys, which the releases did not store
}

func (s archivedSite) checkRepositories() {
	s.vmctl("a", "backup check nas --read-data")
	var backups []api.Backup
	err := json.Unmarshal([]byte(s.vmctl("a", "--output json backup ls")), &backups)
	isForeign := func(b api.Backup) bool { return b.Foreign }
	if err != nil || len(backups) < 3 || slices.ContainsFunc(backups, isForeign) {
		s.t.Errorf("the backups are %+v: %v", backups, err)
	}

	s.vmctl("a", "backup run scrap --schedule off")
	s.vmctl("a", "backup restore scrap")
	s.expectData("a", "scrap")

	for _, restore := range []string{"snapshot restore bank before", "backup restore bank"} {
		s.vmctl("a", "vm kill bank")
		s.vmctl("a", restore)
		s.awaitGuest("a", "bank", isSynced) // only a guest with its memory runs after a restore
		s.expectData("a", "bank")
	}

	s.vmctl("a", "vm rm bank --force")
	s.vmctl("a", "import --start /srv/shown/bank.vmctl")
	s.awaitGuest("a", "bank", isRunning)
	s.expectData("a", "bank")
}

// checkUserFile checks that a disk is in its path= file, or returns to it. 0.2.0 has abandoned the file in a migration.
func (s archivedSite) checkUserFile() {
	const file = "/srv/own/own.raw"
	isInFile := func(guest api.VM) bool { return guest.Disks[0].Path == file }
	guest := s.awaitGuest("a", "own", func(api.VM) bool { return true })
	if !isInFile(guest) {
		s.vmctl("a", "vm disk move own disk0 original")
	}
	s.awaitGuest("a", "own", isInFile)
	s.expectData("a", "own")
}

func (s archivedSite) checkGrownCluster() {
	s.start("x", "y", "z")
	s.awaitGuest("y", "mail", isSynced)
	s.expectData("y", "mail")

	s.awaitSuccess("y", "vm set mail --replica-on y") // it needs etcd's roster and seats
	_, err := s.try(onHost("y", "vm create mail --memory 32M"))
	if err == nil {
		s.t.Error("the name of the guest was free")
	}
	s.awaitGuest("y", "mail", func(guest api.VM) bool { return isSynced(guest) && guest.Replica.Node == "y" })
}
