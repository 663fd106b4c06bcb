//go:build long

package faults

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"vmctl/ha"
	"vmctl/store"
)

// TestRemovedWitnessForgets checks that a witness keeps no record of a pair that has removed it.
func TestRemovedWitnessForgets(t *testing.T) {
	runFaults(t, formWithLongLeases, []fault{{name: "a pair's guest", reproduce: func(s *site) string {
		u := startIdleGuest(s, "till")
		wantRecords := func(want int) func() string {
			return func() string {
				content, err := os.ReadFile(filepath.Join(s.Witness.StateDir(), "witness.db"))
				s.must(err)
				db, err := store.Open(s.writeFile("witness.db", string(content)), store.Options{})
				if err != nil { // the copy has raced with a write
					return err.Error()
				}
				defer db.Close()
				var rows []store.Row[ha.GuestRecord]
				err = db.View(func(tx *store.Tx) (err error) {
					rows, err = store.NewTable[ha.GuestRecord]("leases").List(tx, "")
					return err
				})
				if err != nil || len(rows) != want {
					return fmt.Sprintf("the witness has %+v (%v), want %d records", rows, err, want)
				}
				return ""
			}
		}
		u.await(wantRecords(1))
		u.mustRun(s.A, "witness", "remove")
		return s.eventually(defaultTimeout, wantRecords(0))
	}}})
}
