package qmp_test

import (
	"os"
	"testing"

	"vmctl/vm/qmp"
)

// TestCommandsSentAhead checks that a predicted command runs only when it is called, whatever comes between.
func TestCommandsSentAhead(t *testing.T) {
	forEachTarget(t, func(t *testing.T, start starter) {
		ctx, path := testContext(t), start(t).path
		c := dial(t, path)
		want := func(running bool) {
			t.Helper()
			known := c.IsKnownToRun()
			status, err := qmp.QueryStatus(ctx, c)
			if check(t, err); status.Running != running || known && !running {
				t.Fatalf("the guest is %s, and known to run: %t", status.Status, known)
			}
		}
		check(t, qmp.Cont(ctx, c))
		file, err := qmp.NewDeviceStateFile(ctx, c)
		check(t, err)
		check(t, file.PredictCheckpoints(c))
		for round := range 16 {
			check(t, qmp.Stop(ctx, c))
			if round&1 != 0 {
				want(false)
			}
			_, err := file.Save(ctx, nil)
			if check(t, err); round&2 != 0 {
				want(false)
			}
			if check(t, qmp.Cont(ctx, c)); !c.IsKnownToRun() {
				t.Fatal("the guest is not known to run")
			}
			if round&4 != 0 {
				want(true)
			}
			if round&8 != 0 {
				null, err := os.Open(os.DevNull)
				check(t, err)
				check(t, c.ExecuteWithFile(ctx, "add-fd", nil, nil, null))
				check(t, null.Close())
			}
		}
		check(t, qmp.Cont(ctx, c))
		check(t, c.Close()) // leaves stop unfinished
		c = dial(t, path)
		want(true)
	})
}
