package migrate

import (
	"slices"
	"testing"
	"time"
)

func TestTimeline(t *testing.T) {
	var c phaseTimeline
	at := time.Unix(100, 0)
	for _, p := range []Phase{PreMigration, Reservation, PreCopy} {
		c.Enter(p, at)
		if c.Phase() != p {
			t.Errorf("the phase is %s, want %s", c.Phase(), p)
		}
		at = at.Add(time.Second)
	}
	c.End(at.Add(time.Second))
	want := []PhaseDuration{{PreMigration, time.Second}, {Reservation, time.Second}, {PreCopy, 2 * time.Second}}
	if !slices.Equal(c.Completed(), want) || c.Phase() != "" {
		t.Errorf("completed phases %v, current phase %q", c.Completed(), c.Phase())
	}
}
