//go:build long

package cloud

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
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
		"--user", "anna", "--ssh-key", anna.keyPath()+".pub", "--ip", lab.GuestAddr+"/24", "--gateway", lab.SwitchAddr,
		"--protection", "resume", "--interval", "2", "--start"); err != nil {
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
	fields := strings.Fields(out)
	if len(fields) < 3 || fields[0] != "web" || fields[1] != "anna" || fields[2] != "root" || !strings.Contains(out, lab.GuestAddr+"/24") {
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
	const identity = "sync; hostname; cat /etc/machine-id /sys/class/net/eth0/address; " +
		"cut -d' ' -f2 /etc/ssh/ssh_host_ed25519_key.pub; ip -o -4 addr show eth0 | cut -d' ' -f7"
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

// These guest commands seal a secret to the Secure Boot state (PCR 7), as disk encryption does with
// its key, and unseal it.
const (
	seal = `set -e; cd /tmp; tpm2_createprimary -Q -G ecc -c primary; tpm2_createpolicy -Q --policy-pcr -l sha256:7 -L policy
echo the-secret | tpm2_create -Q -C primary -L policy -i - -c sealed; tpm2_evictcontrol -Q -c sealed 0x81000042; sync`
	unseal = "sudo tpm2_unseal -c 0x81000042 -p pcr:sha256:7"
	bootID = "cat /proc/sys/kernel/random/boot_id"
)

// TestSecureBoot checks that Debian boots through its signed loader, and that a secret sealed by
// the TPM can be unsealed after a failover and after a cold boot on a host that has only the
// replica.
func TestSecureBoot(t *testing.T) {
	ctx := t.Context()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	l, err := lab.New(ctx, binary, t.Logf)
	must(err)
	defer func() { must(l.Close()) }()
	must(l.FormCluster(ctx))
	anna := newSSHUser(t)
	vmctl := func(h *lab.Host, args ...string) { t.Helper(); _, err := h.RunVmctl(ctx, args...); must(err) }
	run := func(h *lab.Host, command string) string {
		t.Helper()
		must(lab.Eventually(ctx, 10*time.Minute, func() error { _, err := anna.ssh(h, lab.GuestName, "true"); return err }))
		out, err := anna.ssh(h, lab.GuestName, command)
		must(err)
		return out
	}
	awaitProtected := func(h *lab.Host) {
		t.Helper()
		since := lab.ReplicaSyncedSince(time.Now())
		_, err := h.WaitForGuestState(ctx, 5*time.Minute, func(v api.VM) error { return errors.Join(since(v), lab.StandbyQEMUReady(v)) })
		must(err)
	}
	vmctl(l.A, "vm", "create", lab.GuestName, "--memory", "512M", "--image", image, "--nic", "bridge=br0",
		"--secure-boot", "--tpm", "--tablet", "--display", "vnc",
		"--user", "anna", "--ssh-key", anna.keyPath()+".pub", "--ip", lab.GuestAddr+"/24", "--gateway", lab.SwitchAddr,
		"--protection", "resume", "--interval", "2", "--start")
	if out := run(l.A, "sudo dmesg | grep -i 'secure boot'"); !strings.Contains(out, "Secure boot enabled") {
		t.Errorf("the guest's kernel reports %q", out)
	}
	awaitProtected(l.A)
	first := run(l.A, "sudo sh -c '"+seal+"' && "+bootID)
	awaitProtected(l.A)

	must(l.A.PowerCut(ctx))
	if out := run(l.B, unseal+"; "+bootID); out != "the-secret\n"+first {
		t.Errorf("after a failover, want the secret and boot ID %s, got %q", first, out)
	}

	must(l.A.PowerOn(ctx))
	awaitProtected(l.B) // by then, starting the standby on host a has cleared the old swtpm state there
	vmctl(l.B, "vm", "set", lab.GuestName, "--recovery", "restart")
	must(l.B.PowerCut(ctx))
	if out := run(l.A, unseal+"; "+bootID); !strings.HasPrefix(out, "the-secret\n") || strings.Contains(out, first) {
		t.Errorf("after a reboot, want the secret and a boot ID other than %s, got %q", first, out)
	}
}

// TestLegacyVirtio boots Debian 12 and 13 with the hardware of a new ft guest. Each gets a disk while it runs,
// and then fails over.
func TestLegacyVirtio(t *testing.T) {
	trixie := filepath.Join(filepath.Dir(image), "trixie")
	if out, err := exec.CommandContext(t.Context(), "../../../packaging/cloudimage/build.sh", trixie, "trixie").CombinedOutput(); err != nil {
		t.Fatalf("build the image of Debian 13: %v: %s", err, out)
	}
	for suite, disk := range map[string]string{"bookworm": image, "trixie": filepath.Join(trixie, filepath.Base(image))} {
		for _, firmware := range []string{"bios", "uefi"} {
			t.Run(suite+"-"+firmware, func(t *testing.T) { testLegacyVirtio(t, disk, firmware) })
		}
	}
}

// listVirtioDevices prints each device's driver, and whether it has negotiated VIRTIO_F_VERSION_1.
const listVirtioDevices = `for d in /sys/bus/virtio/devices/*; do echo $(basename $(readlink $d/driver)):$(cut -c33 $d/features); done | sort`

func testLegacyVirtio(t *testing.T, disk, firmware string) {
	ctx := t.Context()
	l, err := lab.New(ctx, binary, t.Logf)
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	}()
	must := func(_ string, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must("", l.FormCluster(ctx))
	anna := newSSHUser(t)
	must(l.A.RunVmctl(ctx, "vm", "create", "web", "--memory", "512M", "--image", disk, "--firmware", firmware, "--hotplug", "--nic", "bridge=br0",
		"--user", "anna", "--ssh-key", anna.keyPath()+".pub", "--ip", lab.GuestAddr+"/24", "--protection", "ft"))
	must(l.A.RunVmctl(ctx, "vm", "set", "web", "--protection", "none")) // boots faster, and keeps the hardware
	must(l.A.RunVmctl(ctx, "vm", "start", "web"))
	must(anna.ssh(l.A, "web", "echo kept >/dev/shm/note"))
	must(l.A.RunVmctl(ctx, "vm", "disk", "add", "web", "16M"))
	must(l.A.RunVmctl(ctx, "vm", "set", "web", "--protection", "ft"))
	must("", lab.Eventually(ctx, 5*time.Minute, func() error {
		v, err := l.A.API().VM(ctx, "web")
		if err == nil && (v.Protection.Now != "ft" || v.Virtio != "legacy") {
			err = fmt.Errorf("the protection is %s, and virtio is %q", v.Protection.Now, v.Virtio)
		}
		return errors.Join(err, lab.StandbyQEMUReady(v))
	}))
	must("", l.A.PowerCut(ctx))
	modernDisks := map[string]int{"bios": 2}[firmware] // all but the seed
	must("", lab.Eventually(ctx, 2*time.Minute, func() error {
		out, err := anna.ssh(l.B, "web", "cat /dev/shm/note; sudo dd if=/dev/vdc of=/dev/null bs=4k count=1 iflag=direct status=none && "+listVirtioDevices)
		if err == nil && (!strings.HasPrefix(out, "kept") || strings.Count(out, "virtio_blk:0") != 3-modernDisks || !strings.Contains(out, "virtio_net:0") ||
			!strings.Contains(out, "virtio_console:0") || strings.Count(out, ":1") != modernDisks) {
			err = fmt.Errorf("after the failover the guest reports %q", out)
		}
		return err
	}))
}
