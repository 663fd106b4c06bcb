package admission

import (
	"testing"
	"time"
)

// TestReservedBytes checks that bytes already written are not counted twice, and that a reservation
// expires when its holder stays unreachable.
func TestPromised(t *testing.T) {
	for name, c := range map[string]struct {
		list []Promise
		want int64
	}{
		"none":                 {},
		"two":                  {[]Promise{{Bytes: 5}, {Bytes: 7}}, 12},
		"half of it is there":  {[]Promise{{Bytes: 8, Taken: 4}, {Bytes: 1}}, 5},
		"more is there":        {[]Promise{{Bytes: 8, Taken: 9}, {Bytes: 1}}, 1},
		"its owner is silent":  {[]Promise{{Bytes: 8, Silent: time.Minute}}, 8},
		"its owner is no more": {[]Promise{{Bytes: 8, Silent: time.Hour}, {Bytes: 1}}, 1},
	} {
		if got := Promised(c.list); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}
