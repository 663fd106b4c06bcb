package ledger

import (
	"os"
	"testing"
)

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
