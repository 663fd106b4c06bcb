package events

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// TestSeldom: what a guest or a stranger can cause as often as it likes is recorded now
// and then, and the rest is counted.
func TestSeldom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		told := 0
		j := NewJournal(nil, "a", slog.New(slog.DiscardHandler), func(Event) { told++ })
		for range 1000 {
			j.Seldom(Info, "guest-reset", "web", "web reboots")
			time.Sleep(time.Second / 10)
		}
		j.Seldom(Info, "guest-reset", "db", "db reboots")
		if len(j.Pending) != 11 || told != 11 {
			t.Fatalf("%d events, %d told", len(j.Pending), told)
		}
		if first := j.Pending[0].Event.Message; first != "web reboots" {
			t.Error(first)
		}
		if second := j.Pending[1].Event.Message; !strings.HasPrefix(second, "web reboots (99 more times since ") {
			t.Error(second)
		}
		if other := j.Pending[10].Event; other.Guest != "db" || other.Message != "db reboots" {
			t.Errorf("%+v", other)
		}
	})
}

// TestGuestsAreNamed: who reads an event knows his guests by name, and paths stay right.
func TestGuestsAreNamed(t *testing.T) {
	const id = "651268ef-3396-4761-8958-0b177f74e163"
	for text, want := range map[string]string{
		"take over " + id + " at epoch 2: no memory": "take over web at epoch 2: no memory",
		id + ": " + id: "web: web",
		"open /var/lib/vmctl/guests/" + id + "/disks/d0.raw": "open /var/lib/vmctl/guests/" + id + "/disks/d0.raw",
		"rm /dev/shm/" + id + ".ram, " + id:                  "rm /dev/shm/" + id + ".ram, web",
	} {
		if got := named("web", text); got != want {
			t.Errorf("%q, want %q", got, want)
		}
		if got := named("", text); got != text {
			t.Errorf("about no guest: %q", got)
		}
	}
}
