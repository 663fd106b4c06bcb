package vm

import (
	"bytes"
	"fmt"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/vm/specs"
)

// TestDiscardDuringARelocation discards data that has been copied already. Whether QEMU drops the discard or not, the guest must
// read the same before and after the switch.
func TestDiscardDuringARelocation(t *testing.T) {
	for _, isMirrored := range []bool{false, true} {
		b := newDiskFixture(t)
		b.qemu.RunQEMUIO(t, "write -P 7 0 1M")
		if isMirrored {
			b.startMirror()
		}
		from, to := b.record, filepath.Join(b.dir, "next.raw")
		b.createImage(to, "raw")

		d := BlockDevice{Monitor: b.qemu}
		must(t, d.StartRelocation(t.Context(), to, "raw", func(int64, int64) {}))
		b.qemu.RunQEMUIO(t, "discard 0 512k")
		must(t, d.FinishRelocationCopy(t.Context()))

		was, is := b.content(from), b.content(to)
		if !bytes.Equal(is, was) || (!isMirrored && is[0] != 0) {
			t.Errorf("mirrored %t: the copy begins with %d: %s", isMirrored, is[0], differences(is, was))
		}
	}
}

// TestDroppedDiscardCountsAsAChange matters because the agent carries such a discard out without QEMU. An incremental snapshot
// would otherwise inherit the discarded data for ever.
func TestDroppedDiscardCountsAsAChange(t *testing.T) {
	g := newSATAGuest(t, specs.FormatRaw)
	g.start(realPlatform(t))
	g.mirror()
	views := g.PointInTimeViews()
	server, err := views.Prepare(t.Context(), filepath.Join(shortDir(t), "scratch"), t.TempDir())
	must(t, err)
	defer server.Stop()
	must(t, views.ActivateAtomically(t.Context(), "base"))
	must(t, views.RemoveAll(t.Context()))

	const length = 512 << 10
	must(t, views[0].executeHMP(t.Context(), fmt.Sprintf(`qemu-io -d vd0 "discard -q 0 %d"`, length)))
	bitmaps := g.graph()[InitialBlockNodes(0).Top].Bitmaps
	if !slices.Contains(bitmaps, bitmapInfo{Name: sincePrefix + "base", Count: length}) {
		t.Errorf("the disk has the bitmaps %+v", bitmaps)
	}
}
