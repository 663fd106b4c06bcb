//go:build long

package cloud

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestLogin checks that one command turns a cloud image into a protected guest that accepts an SSH
// key. After a power cut of the owner, the user logs in from the peer and finds the same running
// system.
func TestLogin(t *testing.T) {
	l, err := lab.New(t.Context(), binary, t.Logf)
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	}()
	if err := l.FormCluster(t.Context()); err != nil {
		t.Fatal(err)
	}
	anna, began := newSSHUser(t), time.Now()
	if _, err := l.A.RunVmctl(t.Context(), "vm", "create", "web", "--memory", "384M", "--image", image, "--nic", "bridge=br0",
		"--user", "anna", "--ssh-key", anna.keyPath()+".pub", "--ip", lab.GuestAddr+"/24", "--gateway", lab.SwitchAddr, "--protection", "resume", "--interval", "2", "--start"); err != nil {
		t.Fatal(err)
	}
	console := func() string {
		v, err := l.A.API().VM(t.Context(), "web")
		if err != nil {
			return err.Error()
		}
		return l.A.SerialLogTail(v.UUID)
	}
	out, err := anna.ssh(l.A, "web", "hostname; id -un; sudo id -un; ip -o -4 addr show eth0") // it waits for the boot
	if err != nil {
		t.Fatalf("%v\n%s", err, console())
	}
	t.Logf("logged in after %v: %s", time.Since(began).Round(time.Second), out)
	if fields := strings.Fields(out); len(fields) < 3 || fields[0] != "web" || fields[1] != "anna" || fields[2] != "root" || !strings.Contains(out, lab.GuestAddr+"/24") {
		t.Errorf("the guest reports %q", out)
	}
	if _, err := anna.ssh(l.A, "web", "echo kept > /run/user/$(id -u)/note || echo kept > /dev/shm/note"); err != nil {
		t.Fatal(err)
	}
	noted := time.Now()
	var v api.VM
	if err := lab.Eventually(t.Context(), 5*time.Minute, func() (err error) {
		if v, err = l.A.API().VM(t.Context(), "web"); err != nil {
			return err
		}
		return errors.Join(lab.ReplicaSyncedSince(noted)(v), lab.StandbyQEMUReady(v))
	}); err != nil {
		t.Fatal(err)
	}
	if len(v.Addresses) == 0 || v.Addresses[0] != lab.GuestAddr {
		t.Errorf("the guest's addresses are %q", v.Addresses)
	}
	cut := time.Now()
	if err := l.A.PowerCut(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := lab.Eventually(t.Context(), 2*time.Minute, func() (err error) {
		out, err = anna.ssh(l.B, "web", "cat /run/user/*/note /dev/shm/note 2>/dev/null; true")
		return err
	}); err != nil {
		t.Fatal(err)
	}
	t.Logf("logged in again after %v", time.Since(cut).Round(time.Second/10))
	if out != "kept" {
		t.Errorf("the data stored only in guest memory is %q after the failover", out)
	}
	checkClone(t, l.B, anna)
}

// checkClone clones the running guest, which must then share nothing of its identity with the clone.
func checkClone(t *testing.T, h *lab.Host, anna sshUser) {
	const identity = "sync; hostname; cat /etc/machine-id /sys/class/net/eth0/address; cut -d' ' -f2 /etc/ssh/ssh_host_ed25519_key.pub; ip -o -4 addr show eth0 | cut -d' ' -f7"
	original, err := anna.ssh(h, "web", identity)
	for _, line := range []string{"vm clone web copy --ip 10.77.0.99/24 --start", "vm kill web", "vm wait copy --for login --timeout 20m"} {
		if err == nil {
			_, err = h.RunVmctl(t.Context(), strings.Fields(line)...)
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	clone, err := anna.ssh(h, "copy", identity)
	if t.Logf("the clone reports %q", clone); err != nil || len(strings.Fields(clone)) != 5 {
		t.Fatal("the report is incomplete: ", err)
	}
	for part := range strings.FieldsSeq(clone) {
		if slices.Contains(strings.Fields(original), part) {
			t.Errorf("the clone and the original both have %s", part)
		}
	}
}
