//go:build long

package grown

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/task"
	"vmctl/packaging/lab"
)

// awaitStoppedReplica waits until the guests, which host a owns, have current replicas on a host.
func (c *cluster) awaitStoppedReplica(h *lab.Host) {
	c.t.Helper()
	c.eventually(func() error {
		status, err := c.A.API().HA(c.t.Context())
		for _, g := range status.Guests {
			if g.Partner != h.Name || g.Outdated {
				return fmt.Errorf("a guest has no replica on %s: %+v", h.Name, g)
			}
		}
		return err
	})
}

// TestPartnerDiesBeforeFirstCopy checks that a stopped guest that has never had a replica gets another partner. Its first copy
// waits for those of two other guests.
func TestPartnerDiesBeforeFirstCopy(t *testing.T) {
	c, image := newCluster(t, 3), filepath.Join(t.TempDir(), "disk.raw")
	c.must(lab.WriteRandomBootDisk(image, 64<<20, 16<<20))
	c.run(c.A, "cluster set --reprotect-after 5s")
	names := []string{"first", "second", "third"}
	for _, name := range names {
		c.run(c.A, "--node a vm create "+name+" --memory 32M --protection restart --replica-on b --resync-rate 1M --disk image="+image)
	}
	c.powerCut(c.B)
	c.waitNoticed()
	for _, name := range names {
		c.runSoon(c.A, "vm set "+name+" --replica-on= --resync-rate 0")
	}
	c.awaitStoppedReplica(c.Node("c"))
}

// TestStoppedGuestChangesItsPair moves the replica of a stopped guest, which must have an eligible one throughout, and then
// asks a host outside the new pair for the guest.
func TestStoppedGuestChangesItsPair(t *testing.T) {
	c, image := newCluster(t, 3), filepath.Join(t.TempDir(), "disk.raw")
	third := c.Node("c")
	c.must(lab.WriteBootDisk(image, "intact", 64<<20))
	c.run(c.A, "--node a vm create till --memory 32M --firmware bios --protection restart --replica-on b --disk image="+image)
	c.awaitStoppedReplica(c.B)
	outdated := 0
	stopWatching := task.Start(t.Context(), func(ctx context.Context) {
		task.Every(ctx, 2*time.Millisecond, func() {
			if status, err := third.API().HA(ctx); err == nil && len(status.Guests) == 1 && status.Guests[0].Outdated {
				outdated++
			}
		})
	})
	defer stopWatching()
	c.run(c.A, "vm set till --replica-on c")
	c.awaitStoppedReplica(third)
	till, err := c.A.API().VM(t.Context(), "till")
	c.must(err)
	c.eventually(func() error { return c.B.CheckHasNoCopyOf(t.Context(), till.UUID) })
	if stopWatching(); outdated > 0 {
		t.Errorf("the new replica was outdated in %d samples", outdated)
	}
	c.lose(c.A)
	c.expectRefusal(c.B, "export till "+filepath.Join(t.TempDir(), "till.vmctl"), "its replica is on node c")
	c.run(c.B, "migrate till")
	c.run(c.B, "vm start till")
	c.expectOutput(third, "vm logs till", "intact")
}

// TestAutostartAfterAShutdown checks that a host that shuts down keeps the stopped guests which are to start with it.
func TestAutostartAfterAShutdown(t *testing.T) {
	c := newCluster(t, 3)
	c.run(c.A, "--node a vm create till --memory 32M --protection restart --replica-on b --disk 8M --autostart")
	c.awaitStoppedReplica(c.B)
	c.run(c.A, "node shutdown")
	c.powerCut(c.A)
	c.must(c.A.PowerOn(t.Context()))
	c.expectOutput(c.A, "events --vm till", "starts with its host")
}

// TestStoppedGuestsOfALostHost has their partner in maintenance, which must neither be removed with their last copies nor keep them down.
func TestStoppedGuestsOfALostHost(t *testing.T) {
	c := newCluster(t, 4)
	for name, flag := range map[string]string{"base": "--template", "till": "--autostart"} {
		c.run(c.A, "--node a vm create "+name+" --memory 32M --protection restart --replica-on b --disk 8M "+flag)
		c.runSoon(c.A, "vm set "+name+" --replica-on=")
	}
	c.awaitStoppedReplica(c.B)
	c.run(c.B, "node maintenance on")
	c.lose(c.A)
	c.expectRefusal(c.Node("c"), "cluster remove b", "it has the last copy of")
	c.runSoon(c.B, "cluster set --reprotect-after 5s")
	c.expectOutput(c.B, "events --vm till", "has not returned")
	c.eventually(func() error {
		base, err := c.B.API().VM(t.Context(), "base")
		if base.Owner == c.A.Name || base.Redundancy == nil || !base.Redundancy.ReplicaCurrent {
			return fmt.Errorf("the template has one copy: %+v, %v", base.Redundancy, err)
		}
		return nil
	})
}

// TestOnlyIntactCopyIsNotMovedAway changes the owner's image of a stopped guest, and at once asks to move its replica.
func TestOnlyIntactCopyIsNotMovedAway(t *testing.T) {
	c, image := newCluster(t, 3), filepath.Join(t.TempDir(), "disk.raw")
	c.must(lab.WriteRandomBootDisk(image, 4<<20, 4<<20))
	c.run(c.A, "--node a vm create till --memory 32M --protection restart --replica-on b --disk format=raw,image="+image)
	c.awaitStoppedReplica(c.B)
	till, err := c.A.API().VM(t.Context(), "till")
	c.must(err)
	c.must(os.Truncate(till.Disks[0].Path, 1<<20))
	c.run(c.A, "vm set till --replica-on c")
	c.eventually(func() error {
		if out := c.run(c.A, "events --vm till"); !strings.Contains(out, "is not intact") {
			return fmt.Errorf("no event refuses the move:\n%s", out)
		}
		return nil
	})
	c.awaitStoppedReplica(c.B)

	c.must(os.Truncate(till.Disks[0].Path, 4<<20)) // now it passes for an edit
	c.awaitStoppedReplica(c.Node("c"))
	c.expectOutput(c.B, "vm diverged till", "images")
	if till, err = c.B.API().VM(t.Context(), "till"); err != nil || len(till.Kept) != 1 || till.Kept[0].Bytes < 3<<20 {
		t.Errorf("the lost data is not retained: %+v (%v)", till.Kept, err)
	}
}

// TestLeftDisksOutlastAnEdit edits a guest while the host that it has just left is down. That host has the only intact copy.
func TestLeftDisksOutlastAnEdit(t *testing.T) {
	c := newCluster(t, 3)
	c.run(c.B, "--node b vm create till --memory 32M --protection restart --replica-on a --disk size=4M")
	c.run(c.B, "migrate till --to a")
	c.powerCut(c.B)
	c.waitNoticed()
	till, err := c.A.API().VM(t.Context(), "till")
	c.must(err)
	c.must(lab.WriteRandomBootDisk(till.Disks[0].Path, 4<<20, 4<<20))
	c.runSoon(c.A, "vm set till --replica-on c")
	c.awaitStoppedReplica(c.Node("c"))
	c.powerOn(c.B)
	c.expectOutput(c.B, "vm diverged till", "images")
	if marker, _ := os.ReadFile(filepath.Join(c.B.StateDir(), "guests", till.UUID, "kept-epoch-1", ".whole")); string(marker) != "altered\n" {
		t.Errorf("the disks are marked %q, and will be pruned", marker)
	}
}
