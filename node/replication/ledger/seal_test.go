package ledger

import (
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
