//go:build long

package sites

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

func (w *world) powerCycleHQ(between func()) {
	w.must(w.hq.PowerCut(w.Context()))
	between()
	w.must(w.hq.PowerOn(w.Context()))
}

func TestHQReturnsAfterAPromotion(t *testing.T) {
	w := newSmallWorld(t)
	uuid := w.replicateIdle(till, "--start", "--autostart")
	w.moveToHQ()
	w.powerCycleHQ(func() {
		w.line.set(shape{isDown: true})
		w.run(w.A, "dr", "promote", till, "--confirm-site-off")
	})
	w.checkNothingStarts(uuid, w.hq)
	w.awaitOutput("has not confirmed", w.hq, "status")
	w.powerCycleHQ(func() { w.line.set(shape{}) })
	w.checkNothingStarts(uuid, w.hq)
	w.awaitOutput("diverged-3", w.hq, "snapshot", "ls", till)
}

func TestHQAsksOnlyAShopThatCouldPromote(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle(till)
	w.must(w.A.PowerCut(t.Context()))
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	w.awaitGuest(w.hq, till, isStreamed)
	coldStart := func(line shape) error {
		w.run(w.hq, "vm", "kill", till)
		w.powerCycleHQ(func() { w.line.set(line) })
		_, err := w.hq.RunVmctl(t.Context(), "vm", "start", till)
		return err
	}
	down := shape{isDown: true}
	w.must(coldStart(down))

	w.must(w.A.PowerOn(t.Context()))
	w.line.set(shape{})
	w.awaitCopy(w.A, till)
	w.must(coldStart(shape{}))
	for _, release := range []func(){
		func() { w.run(w.hq, "vm", "start", till, "--confirm-not-promoted") },
		func() { w.line.set(shape{}) },
	} {
		if err := coldStart(down); err == nil || !strings.Contains(err.Error(), "has not confirmed") {
			t.Fatalf("hq does not wait for the shop: %v", err)
		}
		release()
		w.awaitGuest(w.hq, till, lab.GuestInState("running"))
	}

	w.run(w.A, "dr", "enable", till, "--if-unreachable", "start")
	w.awaitCopy(w.hq, till)
	w.must(coldStart(down))
}

func TestHQAsksAfterASecondPromotion(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle(till)
	w.moveToHQ()
	w.line.set(shape{isDown: true})
	w.run(w.hq, "vm", "rm", till)
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	w.run(w.hq, "vm", "kill", till)
	w.powerCycleHQ(func() {})
	w.refused("has not confirmed", w.hq, "vm", "start", till)
}

func TestGuestThatArrivesStoppedAsks(t *testing.T) {
	w := newSmallWorld(t)
	w.replicateIdle(till)
	w.moveToHQ()
	w.line.set(shape{isDown: true})
	w.refused("has not confirmed", w.hq, "vm", "start", till)
}

func TestRefusedShopIsNotAsked(t *testing.T) {
	w, key := newSmallWorld(t), filepath.Join(t.TempDir(), "key")
	w.replicateIdle(till)
	target := []string{"backup", "target", "add", "nas", "dir:" + t.TempDir(), "--key-file", key}
	w.run(w.A, target...)
	w.run(w.A, "backup", "run", till)
	w.must(errors.Join(w.A.PowerCut(t.Context()), w.B.PowerOn(t.Context())))
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	w.run(w.B, target...)
	w.run(w.B, "backup", "restore", till)
	w.addSite(w.B, w.run(w.hq, "dr", "accept", "leeds", "--new-token"))
	w.refused("has promoted it", w.B, "dr", "enable", till)
	w.run(w.hq, "vm", "kill", till)
	w.powerCycleHQ(func() {})
	w.run(w.hq, "vm", "start", till)
}

// TestPartnerMissesTheEnabling uses shared storage, where a host that has been off can still take over.
func TestPartnerMissesTheEnabling(t *testing.T) {
	w, ctx := newWorldWithCeph(t), t.Context()
	v, err := w.A.CreateFirmwareGuest(ctx, till, "--start", "--protection", "restart")
	w.must(err)
	w.awaitGuest(w.A, till, lab.ReplicaSynced)
	w.must(w.B.PowerCut(ctx))
	w.enable()
	w.must(w.A.PowerCut(ctx))
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	w.must(w.B.PowerOn(ctx))
	for range 3 { // a takeover waits for the lease
		w.checkNothingStarts(v.UUID, w.B)
	}
}

// TestPartnerMissesTheAnnouncement has the pair at hq, whose partner would not know that the shop can promote the guest back.
func TestPartnerMissesTheAnnouncement(t *testing.T) {
	w, ctx := newEmptyWorld(t, 3), t.Context()
	shop := w.hq
	line, err := newLine(w.Lab, w.A.Addr+":7443")
	w.must(err)
	t.Cleanup(line.close)
	w.hq, w.line = w.A, line
	w.formPairOnCeph()
	w.addSite(shop, w.accept("--pool", "local"))
	v, err := shop.CreateFirmwareGuest(ctx, till)
	w.must(err)
	w.run(shop, "dr", "enable", till, "--rpo", "1m")
	w.awaitCopy(shop, till)
	w.must(shop.PowerCut(ctx))
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	w.moveIntoCeph(w.hq)
	w.run(w.hq, "vm", "set", till, "--protection", "restart")
	w.awaitGuest(w.hq, till, lab.ReplicaSynced)

	w.must(errors.Join(w.B.PowerCut(ctx), shop.PowerOn(ctx)))
	w.awaitOutput("diverged-2", shop, "snapshot", "ls", till)
	w.awaitCopy(shop, till)
	w.must(w.hq.PowerCut(ctx))
	w.run(shop, "dr", "promote", till, "--confirm-site-off")
	w.must(w.B.PowerOn(ctx))
	for range 3 { // a takeover waits for the lease
		w.checkNothingStarts(v.UUID, w.B)
	}
}
