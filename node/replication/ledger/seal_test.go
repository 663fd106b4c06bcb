package ledger

import (
	"errors"
	"os"
	"testing"

	"vmctl/store/durable"
)

func TestChangeTimesAreDurableBeforeTheirSeal(t *testing.T) {
	c, isSynced := newCopy(t), false
	c.opts.Files.BeforeChange = func(change durable.FileChange) error {
		isSynced = isSynced || change.Kind == durable.Sync && change.Path == c.file("d") && c.State == receiving
		return nil
	}
	c.restart()
	_, err := c.BeginReplicaWrites()
	must(t, err)
	c.bind()
	if must(t, c.EndReplicaWrites()); !isSynced {
		t.Error("the image was sealed without an fsync")
	}
}

func TestEditsAreReportedUntilTheNextResync(t *testing.T) {
	c := newCopy(t)
	expect := func(when string, want bool) {
		t.Helper()
		if edited, err := c.HasEditedImages([]string{"d"}); edited != want || err != nil {
			t.Fatalf("%s: edited is %v, want %v; error: %v", when, edited, want, err)
		}
	}
	expect("without metadata", false)
	c.edit()
	expect("after an edit", true)
	c.InvalidateModifiedImages()
	expect("after another operation has noticed the edit", true)
	c.bind()
	expect("in a resync", false)
	c.RecordUnreplicatedWrite("d", 0, 1)
	expect("after vmctl's own write", true)
	must(t, os.Remove(c.file("d")))
	if edited, err := c.HasEditedImages([]string{"d"}); edited || err == nil {
		t.Fatalf("a missing image counts as edited: %v, %v", edited, err)
	}
}

func TestAlterationOutlastsTheAgent(t *testing.T) {
	c := newCopy(t)
	must(t, c.InvalidateAsAltered("a difference"))
	number := c.LastAlteration()
	must(t, c.Invalidate("another reason"))
	if c.restart(); c.LastAlteration() != number || number < FirstAlteration {
		t.Errorf("the alteration %d has become %d", number, c.LastAlteration())
	}
}

// TestAnnouncedMoveIsNoAlteration restarts the agent between the switch to a copy and UpdateImageFingerprint.
func TestAnnouncedMoveIsNoAlteration(t *testing.T) {
	for announced, isAltered := range map[string]bool{"copy": false, "other": true} {
		c := newCopy(t)
		c.Generation = "g" // a ledger without one is not stored
		c.bind()
		must(t, errors.Join(os.WriteFile(c.file("copy"), make([]byte, c.size), 0o600), os.WriteFile(c.file("other"), nil, 0o600)))
		must(t, errors.Join(c.AnnounceImageMove("d", c.file(announced)), os.Remove(c.file("d")), os.Symlink(c.file("copy"), c.file("d"))))
		c.restart()
		if c.InvalidateModifiedImages(); (c.LastAlteration() != 0) != isAltered || (c.ReplicatedSize("d") == 0) != isAltered {
			t.Errorf("after a move to %q was announced, the alteration is %d: %s", announced, c.LastAlteration(), c.Reason)
		}
	}
}
