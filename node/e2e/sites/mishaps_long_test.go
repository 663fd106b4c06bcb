//go:build long

package sites

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/task"
	"vmctl/packaging/lab"
)

// newSmallWorld has one host at the shop.
func newSmallWorld(t *testing.T) *world {
	w := newEmptyWorld(t, 3)
	w.must(w.A.PowerOn(t.Context()))
	w.must(w.hq.PowerOn(t.Context()))
	w.addSite(w.A, w.accept())
	return w
}

// replicateIdle creates a guest without an operating system, and waits for its copy.
func (w *world) replicateIdle(name string, flags ...string) (uuid string) {
	v, err := w.A.CreateFirmwareGuest(w.Context(), name, flags...)
	w.must(err)
	w.run(w.A, "dr", "enable", name, "--rpo", "1m")
	w.awaitCopy(w.A, v.UUID)
	return v.UUID
}

// moveToHQ returns when the guest could move back.
func (w *world) moveToHQ() {
	w.run(w.A, "dr", "move", till, "--to", "hq", "--timeout", "1s")
	w.awaitGuest(w.hq, till, isStreamed)
}

// TestPromotionDuringAFailback loses the shop after it has been handed the guest, and before it has started it.
func TestPromotionDuringAFailback(t *testing.T) {
	w := newWorld(t)
	uuid := w.replicateIdle(till, "--start", "--protection", "restart")
	w.moveToHQ()
	w.must(w.Witness.PowerCut(t.Context()))
	w.refused("keeps trying", w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	if out := w.run(w.hq, "dr", "status"); !strings.Contains(out, "taking over") {
		t.Error("hq does not show that the guest runs nowhere")
	}
	w.line.set(shape{isDown: true})
	w.powerCycleShop(func() { w.run(w.hq, "dr", "promote", till, "--confirm-site-off") })
	w.awaitOutput(till, w.A, "vm", "ls")
	w.checkNothingStarts(uuid, w.A, w.B)
	w.run(w.hq, "vm", "kill", till)
	w.powerCycleHQ(func() {})
	w.refused("has not confirmed", w.hq, "vm", "start", till)
	w.line.set(shape{})
	w.awaitGuest(w.hq, till, lab.GuestInState("running"))
	w.awaitOutput("diverged-4", w.A, "snapshot", "ls", till)
	w.run(w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.awaitGuest(w.A, till, lab.GuestInState("running"))
}

// TestDisableWithoutTheLine checks that only one site runs each guest once the line is back.
func TestDisableWithoutTheLine(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle("moved", "--start")
	w.replicateIdle("promoted", "--start")
	w.run(w.A, "dr", "move", "moved", "--to", "hq", "--timeout", "1s")
	w.line.set(shape{isDown: true})
	w.run(w.hq, "dr", "promote", "promoted", "--confirm-site-off")
	w.run(w.A, "dr", "disable", "moved", "--force")
	w.run(w.A, "dr", "disable", "promoted", "--force")
	w.run(w.A, "vm", "start", "moved")
	w.must(w.A.KillAgent())
	w.must(w.A.StartAgent(t.Context()))
	w.awaitProblem(w.hq, "moved", "not connected")
	w.line.set(shape{})
	for name, hosts := range map[string][2]*lab.Host{"moved": {w.A, w.hq}, "promoted": {w.hq, w.A}} {
		w.awaitOutput("diverged-", hosts[1], "snapshot", "ls", name)
		w.awaitGuest(hosts[1], name, lab.GuestInState("stopped"))
		w.awaitGuest(hosts[0], name, lab.GuestInState("running"))
		w.await(func() error {
			if copied, err := w.copyOf(w.hq, name); err != nil || copied.State != api.DREnded {
				return fmt.Errorf("hq has not heard of the end: %+v, %v", copied, err)
			}
			return nil
		})
	}
}

func TestOlderPointDiscardsNoNewerCopy(t *testing.T) {
	w := newSmallWorld(t)
	w.createTill("none")
	w.enable()
	w.moveToHQ()
	w.write(w.hq, "only-in-copy")
	w.awaitCopy(w.A, till)
	w.run(w.hq, "vm", "rm", till, "--force")
	last, err := w.copyOf(w.A, till)
	w.must(err)
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	w.awaitCopy(w.A, till)
	w.refused("restore till: it has gone", w.A, "snapshot", "restore", till, "diverged-4")
	w.run(w.A, "dr", "disable", till, "--force")
	w.run(w.A, "snapshot", "restore", till, "superseded-"+strings.ToLower(last.Point[:8]))
	w.run(w.A, "vm", "start", till)
	w.checkDisk(w.A, till, "/dev/vda", "only-in-copy")
}

func TestFormerGuestIsChanged(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle(till, "--start")
	w.moveToHQ()
	plan := filepath.Join(t.TempDir(), "site.yaml")
	w.must(os.WriteFile(plan, []byte("name: till\nstate: running\n"), 0o600))
	w.run(w.A, "apply", "-f", plan)
	w.run(w.A, "vm", "disk", "add", till, "1M,name=extra")
	w.run(w.A, "vm", "rename", till, "renamed")
	var moved api.DRProgress
	if w.decode(&moved, w.A, "dr", "move", "renamed", "--from", "hq", "--timeout", "1s"); !strings.Contains(strings.Join(moved.Warnings, ""), "killed") {
		t.Errorf("the warnings %q do not say that the guest was killed", moved.Warnings)
	}
	w.awaitGuest(w.A, "renamed", isStreamed)
	w.run(w.A, "vm", "disk", "add", "renamed", "--from", "replaced-3:extra")
}

func TestNameIsUsedAgain(t *testing.T) {
	w := newSmallWorld(t)
	removed := w.replicateIdle(till)
	w.run(w.A, "vm", "rm", till)
	w.awaitProblem(w.hq, removed, "has removed the guest")
	current := w.replicateIdle(till)
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	if v := w.awaitGuest(w.hq, till, lab.GuestInState("running")); v.UUID != current {
		t.Error("the removed guest was promoted")
	}
	w.awaitOutput(current, w.hq, "dr", "status")
	w.refused("2 replicated guests", w.hq, "dr", "disable", till, "--delete-points")
}

func TestPromotionIsRepeated(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle("db")
	w.replicateIdle(till)
	w.run(w.hq, "dr", "promote", "db", "--confirm-site-off")
	w.run(w.hq, "dr", "promote", "db", till, "--confirm-site-off")
	w.awaitGuest(w.hq, till, lab.GuestInState("running"))
}

func TestCopyOfAStoppedGuestIsRepaired(t *testing.T) {
	w := newSmallWorld(t)
	w.createTill("none")
	w.write(w.A, "stopped")
	w.run(w.A, "vm", "kill", till)
	w.enable()
	w.awaitCopy(w.A, till) // by now, the disk's file is old enough to be known as unchanged
	packs, _ := filepath.Glob(filepath.Join(w.hq.StateDir(), "dr", "leeds", "packs", "*", "*"))
	for _, pack := range packs {
		w.must(os.Remove(pack))
	}
	if w.sendNow(w.A); w.line.bytes.Load() < dataSize {
		t.Fatal("the copy counts as current without its data")
	}
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	w.checkDisk(w.hq, till, "/dev/vda", "stopped")
}

func TestFailbackOntoADamagedCopy(t *testing.T) {
	w := newSmallWorld(t)
	w.createTill("none")
	w.enable()
	w.moveToHQ()
	w.write(w.hq, "at-hq")
	w.awaitCopy(w.A, till)
	w.must(w.A.PowerCut(t.Context()))
	packs, _ := filepath.Glob(filepath.Join(w.A.StateDir(), "snapshots", "packs", "*", "*"))
	for _, pack := range packs {
		data, err := os.ReadFile(pack)
		if w.must(err); len(data) > 8<<20 {
			data[len(data)/2]++
			w.must(os.WriteFile(pack, data, 0o600))
		}
	}
	w.must(w.A.PowerOn(t.Context()))
	w.refused("damaged", w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.awaitCopy(w.A, till)
	w.run(w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.awaitGuest(w.A, till, isStreamed)
	w.checkDisk(w.A, till, "/dev/vda", "at-hq")
}

// TestLastCopyOnAnotherHost ends the replication while the only copy of a lost site's guest is on a host that is off, and incomplete.
func TestLastCopyOnAnotherHost(t *testing.T) {
	w := newWorld(t)
	w.createTill("restart")
	w.enable()
	w.awaitGuest(w.A, till, lab.ReplicaSynced)
	w.moveToHQ()
	w.awaitCopy(w.B, till)
	w.must(lab.PowerCutAtOnce(t.Context(), w.hq, w.A))
	packs, _ := filepath.Glob(filepath.Join(w.A.StateDir(), "snapshots", "packs", "*", "*"))
	w.must(os.Remove(packs[slices.IndexFunc(packs, func(pack string) bool { info, err := os.Stat(pack); return err == nil && info.Size() > 8<<20 })]))
	w.awaitOutput("no longer replicated", w.B, "dr", "disable", till, "--force")
	w.must(w.A.PowerOn(t.Context()))
	w.awaitOutput("superseded-", w.A, "snapshot", "ls", till)
}

func TestDisableDuringTheOtherSitesMove(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle(till, "--start")
	w.moveToHQ()
	defer task.Start(t.Context(), func(ctx context.Context) {
		_, _ = w.hq.RunVmctl(ctx, "dr", "move", till, "--to", "leeds", "--timeout", "1h")
	})()
	w.awaitGuest(w.hq, till, func(v api.VM) error {
		if v.Run {
			return errors.New("it has not been told to shut down")
		}
		return nil
	})
	w.refused("being moved", w.A, "dr", "disable", till)
	if out := w.run(w.hq, "events"); strings.Contains(out, "has ended the replication") {
		t.Error("hq has acted on a command that was refused")
	}
	if out := w.run(w.hq, "dr", "status"); strings.Contains(out, "streamed") {
		t.Error("the status has a reason from before the move")
	}
}

// TestNoticeLastsUntilTheRelease hides hq's disk, so that hq cannot keep it in a snapshot.
func TestNoticeLastsUntilTheRelease(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle(till)
	w.moveToHQ()
	token := w.run(w.hq, "dr", "accept", "york")
	w.run(w.A, "dr", "site", "add", "other", "https://"+w.hq.Addr+":7443", "--token", token, "--fingerprint", w.fingerprint)
	image := w.awaitGuest(w.hq, till, isStreamed).Disks[0].Path
	w.must(os.Rename(image, image+".hidden"))
	w.run(w.A, "dr", "disable", till, "--force")
	w.refused("has not yet confirmed", w.A, "dr", "enable", till, "--to", "other")
	w.must(os.Rename(image+".hidden", image))
	w.awaitOutput("diverged-3", w.hq, "snapshot", "ls", till)
}
