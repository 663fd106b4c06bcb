package backup

import (
	"testing"
	"time"
)

// TestFailingCopyDoesNotBlockOthers checks that one guest's permanent failure does not prevent the
// next guest's copy.
func TestOneGuestFails(t *testing.T) {
	b := newBench(t)
	b.directory("nas")
	b.must(b.owe(t.Context(), b.guest("db").ID, "nas", b.snapshot("db", "first", noise(1, 1<<16))))
	b.flip(b.dir, "snapshots/packs/*/*")
	disk := noise(2, 1<<16)
	one := b.snapshot("web", "first", disk)
	b.must(b.owe(t.Context(), b.guest("web").ID, "nas", one))
	a := &attendant{Backups: b.Backups, tries: map[string]try{}}
	b.must(a.attend(t.Context(), b.place("nas"), time.Now()))
	b.has("nas", one, disk)
}
