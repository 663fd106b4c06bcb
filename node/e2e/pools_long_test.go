//go:build long

package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/faultyfs"
)

// expectPools waits until the owner reports the pools of the guest's first disk and of its replica.
func (b *testbed) expectPools(disk, replica string) api.DiskFile {
	b.t.Helper()
	v, err := b.A.WaitForGuestState(b.t.Context(), time.Minute, func(v api.VM) error {
		if len(v.Disks) == 0 || v.Disks[0].Pool != disk || v.Disks[0].ReplicaPool != replica {
			return fmt.Errorf("want pools %s and %s, got %+v", disk, replica, v.Disks)
		}
		return lab.ReplicaSynced(v)
	})
	b.must(err)
	return v.Disks[0]
}

// expectRefusal checks that a command fails with a message that contains fragment.
func (b *testbed) expectRefusal(on *lab.Host, line, fragment string) {
	b.t.Helper()
	if _, err := on.RunVmctl(b.t.Context(), strings.Fields(line)...); err == nil || !strings.Contains(err.Error(), fragment) {
		b.t.Errorf("%s: want a refusal with %q, got %v", line, fragment, err)
	}
}

// filesIn returns the names of the entries of a node's directory in a pool, without the marker.
func filesIn(pool string, h *lab.Host) []string {
	found, _ := filepath.Glob(filepath.Join(pool, h.Name, "[^.]*")) // the pattern is valid
	return found
}

// TestPools keeps a guest on one storage and its replica on a share that both hosts mount. It moves both
// copies, fails each storage, and finally removes everything.
func TestPools(t *testing.T) {
	var share *faultyfs.FS
	var shareDir string
	fast, fastDirs := map[*lab.Host]*faultyfs.FS{}, map[*lab.Host]string{}
	b, ctx := disposableTestbed(t, &labKind{flags: []string{"--protection", "resume"}, prepare: func(l *lab.Lab) error {
		share, shareDir = mountFaulty(t, l, "share")
		for _, h := range []*lab.Host{l.A, l.B} {
			fast[h], fastDirs[h] = mountFaulty(t, l, "fast-"+h.Name)
		}
		return nil
	}}), t.Context()
	for _, h := range []*lab.Host{b.A, b.B} {
		b.cli(h, "pool add fast dir:"+fastDirs[h])
		b.cli(h, "pool add nas dir:"+shareDir)
	}
	if out := b.cli(b.A, "pool ls"); strings.Count(out, "available") != 6 {
		t.Errorf("pool ls:\n%s", out)
	}
	b.expectRefusal(b.A, "pool add one dir:"+shareDir+" --shared", "without --shared")
	b.expectRefusal(b.A, "vm create x --disk 1G,pool=slow", `no pool "slow"`)
	b.expectRefusal(b.A, "vm create x --disk 1G,replica-pool=slow --protection restart", `node b has no pool "slow"`)
	b.expectRefusal(b.A, "vm create x --memory 64M --disk 10T,pool=fast,format=qcow2,preallocate=true", "pool fast on a has only")

	b.cli(b.A, "vm disk move shop disk0 nas")
	b.cli(b.A, "vm disk move shop disk0 nas --replica")
	if disk := b.expectPools("nas", "nas"); !strings.Contains(disk.Warning, "one failure takes both") {
		t.Errorf("no warning about the common storage: %+v", disk)
	}
	if r := b.waitSynced(b.A).Replica.Resync; r.Kind != api.ResyncPartial {
		t.Errorf("the resync after the move of the replica: %+v", r)
	}
	b.verifyReplica(b.A)
	b.cli(b.B, "vm disk move shop disk0 fast")
	b.expectPools("fast", "nas")
	b.expectRefusal(b.B, "pool rm nas", "holds disks or replicas of shop")
	b.cli(b.A, "snapshot create shop before")

	// A share that is gone must be neither refilled nor waited for.
	for _, fault := range []faultyfs.Fault{faultyfs.Vanished, faultyfs.Hang} {
		share.Set(fault)
		b.expectAlarm(b.B, "pool-unavailable", "pool nas")
		b.expectSummary(b.A, false, "")
		b.expectAgentAnswers(b.B)
		b.expectRefusal(b.A, "vm create x --disk 1G,pool=nas", "pool nas is unavailable")
		b.cli(b.B, "vm create other --memory 64M --disk 1M")
		b.cli(b.B, "vm rm other")
		share.Set(faultyfs.Healthy)
		b.expectPools("fast", "nas")
		b.waitForAlarm(b.A, "pool-unavailable", false)
		b.waitForAlarm(b.B, "pool-unavailable", false)
	}

	b.expectSummary(b.A, true, "")
	b.verifyReplica(b.A)
	failed := time.Now()
	fast[b.A].Set(faultyfs.IOErrors)
	period, err := b.recorder.WaitForGuestRunningOn(ctx, b.B.Name, failed, 30*time.Second)
	if b.must(err); period.BootID != b.initial.Token {
		t.Error("the guest was rebooted")
	}
	b.swap()
	fast[b.B].Set(faultyfs.Healthy)
	b.expectPools("nas", "fast")
	b.verifyReplica(b.A)

	b.cli(b.A, "pool add fast dir:"+fastDirs[b.A]+" --default")
	b.cli(b.A, "vm create second --memory 64M --protection restart --disk 8M --disk 8M,pool=nas,replica-pool=fast --start")
	b.cli(b.A, "vm wait second --state synced")
	b.cli(b.A, "vm stop second --timeout 1s")
	b.cli(b.A, "vm disk add second 8M,pool=local,replica-pool=nas")
	b.cli(b.A, "snapshot create second one")
	b.cli(b.A, "snapshot restore second one")
	b.cli(b.A, "snapshot clone second one third")
	b.cli(b.A, "vm start second")
	b.cli(b.A, "vm wait second --state synced")
	b.must(lab.Eventually(ctx, 30*time.Second, func() error {
		v, err := b.A.API().VM(ctx, "second")
		var pools []string
		for _, d := range v.Disks {
			pools = append(pools, d.Pool+">"+d.ReplicaPool)
		}
		if got := strings.Join(pools, " "); err == nil && got != "fast>local nas>fast local>nas" {
			err = errors.New("the pools are " + got)
		}
		return err
	}))

	for _, name := range []string{"second", "third", lab.GuestName} {
		b.cli(b.A, "vm rm "+name+" --force")
	}
	for _, h := range []*lab.Host{b.A, b.B} {
		b.must(lab.Eventually(ctx, 30*time.Second, func() error {
			if left := append(filesIn(shareDir, h), filesIn(fastDirs[h], h)...); len(left) > 0 {
				return fmt.Errorf("left in the pools: %v", left)
			}
			_, err := h.RunVmctl(ctx, "pool", "rm", "nas")
			return err
		}))
	}
	if entries, err := os.ReadDir(shareDir); err != nil || len(entries) > 0 {
		t.Errorf("left on the share: %v, %v", entries, err)
	}
}

// mountFaulty mounts storage that can fail, which both hosts see at the returned path.
func mountFaulty(t *testing.T, l *lab.Lab, name string) (*faultyfs.FS, string) {
	t.Helper()
	point := filepath.Join(l.Dir, name)
	storage, err := faultyfs.Mount(point+"-backing", point)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = storage.Close() })
	return storage, point
}
