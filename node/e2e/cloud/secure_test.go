//go:build long

package cloud

import (
	"errors"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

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
	vmctl(l.A, "vm", "create", lab.GuestName, "--memory", "512M", "--image", image, "--nic", "bridge=br0", "--secure-boot", "--tpm", "--tablet", "--display", "vnc",
		"--user", "anna", "--ssh-key", anna.keyPath()+".pub", "--ip", lab.GuestAddr+"/24", "--gateway", lab.SwitchAddr, "--protection", "resume", "--interval", "2", "--start")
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
