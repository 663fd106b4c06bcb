//go:build long

package backup

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

// TestTargetLowAlarm checks that the alarm is raised while the next backup still fits and cleared
// when the limit is raised, and that writes beyond the limit fail.
func TestPlaceLow(t *testing.T) {
	b := newBench(t)
	options := api.BackupPlaceOptions{Name: "nas", URL: "dir:" + t.TempDir(), LimitBytes: 10 << 20}
	_, err := b.AddPlace(t.Context(), options)
	b.must(err)
	g := b.Commands.Guests.New(vm.Spec{Name: "web", UUID: "web-uuid"})
	b.Commands.Guests.Add(g)
	g.Place("a", 1)
	keeper, now := &attendant{Backups: b.Backups, tries: map[string]try{}}, time.Now()
	raised := func() bool {
		t.Helper()
		now = now.Add(roomEvery)
		keeper.lookForRoom(t.Context(), b.place("nas"), now)
		b.must(b.watch(now))
		b.desk.Journal.Flush()
		return slices.Contains(b.desk.Kinds(), alarmLow)
	}
	warned := 0
	for n := 0; err == nil; n++ {
		if _, err = b.bring(t.Context(), b.place("nas"), b.snapshot("web", fmt.Sprint("backup-", n), noise(uint64(n), 1<<20)), quiet); err == nil && raised() {
			warned++
		}
		if n > 20 {
			t.Fatal("the place takes more than it may")
		}
	}
	if !errors.Is(err, repository.ErrFull) || warned == 0 || warned > 3 {
		t.Errorf("the alarm stood for %d backups, then: %v", warned, err)
	}
	places, err := b.Places(t.Context())
	if err != nil || places[0].LeftBytes == nil || *places[0].LeftBytes > 1<<20 || places[0].LimitBytes != 10<<20 {
		t.Errorf("the place: %+v, %v", places, err)
	}
	options.LimitBytes = 100 << 20
	_, err = b.AddPlace(t.Context(), options)
	b.must(err)
	if raised() {
		t.Error("the limit is higher, and the alarm stands")
	}
}
