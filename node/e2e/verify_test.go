package e2e

import (
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestVerify silently corrupts one byte of the replica. `vm verify` must detect it, outdate and
// repair the replica while the guest runs, and the guest must then fail over.
func TestVerify(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	out, err := b.A.RunVmctl(t.Context(), "vm", "verify", lab.GuestName)
	b.must(err)
	if !strings.Contains(out, "equal") {
		t.Errorf("an identical replica: %s", out)
	}
	disks, err := filepath.Glob(filepath.Join(b.B.StateDir(), "guests", b.vm.UUID, "disks", "*.raw"))
	b.must(err)
	if len(disks) == 0 {
		t.Fatal("the replica has no disks")
	}
	corrupted, at := corruptByte(t, disks[0])
	began := time.Now()
	// The peer forwards the request to the owner.
	out, err = b.B.RunVmctl(t.Context(), "--output", "json", "vm", "verify", lab.GuestName)
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != 1 {
		t.Fatalf("a replica that differs: %v\n%s", err, out)
	}
	lines := strings.Split(strings.TrimSpace(out), "\n")
	var v api.ReplicaVerification
	b.must(json.Unmarshal([]byte(lines[len(lines)-1]), &v))
	if v.State != api.VerifyRepaired || v.DifferedBytes == 0 || v.RepairedBytes == 0 {
		t.Errorf("the outcome: %+v", v)
	}
	t.Logf("repaired %v after the request: %s", time.Since(began).Round(time.Millisecond), lines[len(lines)-1])
	if now := readByte(t, disks[0], at); now == corrupted {
		t.Error("the corrupted byte was not repaired")
	}
	events, err := b.A.RunVmctl(t.Context(), "events", "--since", time.Since(b.began).String())
	b.must(err)
	for _, kind := range []string{"replica-differed ", "replica-repaired", "replica-differed-over"} {
		if !strings.Contains(events, kind) {
			t.Errorf("no event %s in\n%s", kind, events)
		}
	}
	shown := b.waitSynced(b.A)
	if shown.Verified == nil || shown.Verified.State != api.VerifyRepaired {
		t.Errorf("vm show has %+v", shown.Verified)
	}
	_, err = b.A.RunVmctl(t.Context(), "vm", "verify", lab.GuestName)
	b.must(err)
	b.lastSynced, err = b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
}

// corruptByte changes a byte near the end of a disk, where the guest does not write.
func corruptByte(t *testing.T, path string) (corrupted byte, at int64) {
	t.Helper()
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		t.Fatal(err)
	}
	at = info.Size() - 5000
	corrupted = readByte(t, path, at) ^ 0x55
	if _, err := file.WriteAt([]byte{corrupted}, at); err != nil {
		t.Fatal(err)
	}
	return corrupted, at
}

func readByte(t *testing.T, path string, at int64) byte {
	t.Helper()
	file, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	var p [1]byte
	if _, err := file.ReadAt(p[:], at); err != nil {
		t.Fatal(err)
	}
	return p[0]
}
