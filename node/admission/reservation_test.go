package admission

import (
	"testing"
	"time"
)

// TestReservedBytes checks that bytes already written are not counted twice, and that a reservation
// expires when the node that made it stays unreachable.
func TestReservedBytes(t *testing.T) {
	for name, c := range map[string]struct {
		list []DiskReservation
		want int64
	}{
		"none":                 {},
		"two":                  {[]DiskReservation{{Bytes: 5}, {Bytes: 7}}, 12},
		"half of it is there":  {[]DiskReservation{{Bytes: 8, Used: 4}, {Bytes: 1}}, 5},
		"more is there":        {[]DiskReservation{{Bytes: 8, Used: 9}, {Bytes: 1}}, 1},
		"its owner is silent":  {[]DiskReservation{{Bytes: 8, Unreachable: time.Minute}}, 8},
		"its owner is no more": {[]DiskReservation{{Bytes: 8, Unreachable: time.Hour}, {Bytes: 1}}, 1},
	} {
		if got := ReservedBytes(c.list); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}
