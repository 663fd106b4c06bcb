package metrics

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
)

func ptr[T any](value T) *T { return &value }

// testMonitor records the minute at which each alarm is raised or cleared.
type told struct {
	Watch
	minute int
	stands map[string]bool
	words  []string
	text   string
	low    bool
}

func watching(t Thresholds) *told {
	w := &told{stands: map[string]bool{}}
	w.Watch = Watch{Thresholds: t, Node: "a", Low: func() bool { return w.low }, Set: func(kind, guest string, on bool, text string) {
		if w.stands[kind+guest] != on {
			w.stands[kind+guest] = on
			w.words = append(w.words, fmt.Sprintf("%d %s%s %t", w.minute, kind, guest, on))
		}
		w.text = text
	}}
	w.Begin(nil, nil)
	return w
}

func (w *told) pass(minutes int, load func(int) api.Load) {
	for i := range minutes {
		w.minute++
		w.Step(time.Unix(int64(60*w.minute), 0), load(i))
	}
}

func host(cpu, disk float64) api.Load {
	return api.Load{Hosts: []api.HostLoad{{Name: "b", CPU: 1, Disk: 0.99}, {Name: "a", CPU: cpu, Disk: disk}}}
}

func steady(l api.Load) func(int) api.Load { return func(int) api.Load { return l } }

// Short spikes raise no alarm, and an active alarm does not flap.
func TestHostBusy(t *testing.T) {
	w := watching(Thresholds{})
	w.pass(60, func(i int) api.Load { return host([]float64{1, 1, 1, 0.2}[i%4], 0) })
	w.pass(20, steady(host(0.95, 0)))
	w.pass(60, func(i int) api.Load { return host([]float64{0.95, 0.85}[i%2], 0) }) // around the threshold
	w.pass(60, func(i int) api.Load { return host([]float64{0.1, 0.1, 0.1, 1}[i%4], 0) })
	w.pass(20, steady(host(0.1, 0)))
	if want := []string{"70 host-busy true", "210 host-busy false"}; !slices.Equal(w.words, want) {
		t.Errorf("%q, want %q", w.words, want)
	}
	w = watching(Thresholds{HostCPU: ptr(50.0)})
	w.pass(10, steady(host(0.6, 0)))
	if want := []string{"10 host-busy true"}; !slices.Equal(w.words, want) {
		t.Errorf("with a threshold of the user's: %q, want %q", w.words, want)
	}
}

func TestGuestMemory(t *testing.T) {
	w := watching(Thresholds{Guests: []Guest{{VM: "db", Memory: ptr(99.0)}}})
	load := api.Load{Guests: []api.GuestLoad{
		{VM: "db", Node: "a", MemoryUsed: ptr(0.97)}, {VM: "web", Node: "a", MemoryUsed: ptr(0.97)}, {VM: "mail", Node: "a"}, {VM: "there", Node: "b", MemoryUsed: ptr(1.0)},
	}}
	w.pass(20, steady(load))
	if w.text != "web uses 97 % of its memory" {
		t.Error(w.text)
	}
	w.pass(20, steady(api.Load{})) // the guests migrated or stopped
	if want := []string{"10 guest-memoryweb true", "30 guest-memoryweb false"}; !slices.Equal(w.words, want) {
		t.Errorf("%q, want %q", w.words, want)
	}
	if len(w.levels) > 0 {
		t.Errorf("%d guests are remembered: %v", len(w.levels), w.levels)
	}
}

// Steady growth over days or hours raises the alarm in advance. A one-off copy does not, nor does a
// disk that already has the low-space alarm.
func TestDiskFilling(t *testing.T) {
	const day = 24 * 60
	grown := func(perDay, from float64) func(int) api.Load {
		return func(i int) api.Load { return host(0, from+perDay*float64(i)/day) }
	}
	w := watching(Thresholds{})
	w.pass(12*day, grown(0.05, 0.3)) // reaches 85 %, 3 days before full, after 11 days
	if len(w.words) != 1 || w.words[0] != "15850 disk-filling true" {
		t.Errorf("%q: %s", w.words, w.text)
	}
	if !strings.Contains(w.text, "90 % full. It grew all the time in the last 7 days, and will be full in about 2 days") {
		t.Error(w.text)
	}
	w.pass(day/2, steady(host(0, 0.9))) // no growth at night
	if !w.stands[DiskFilling] {
		t.Error("it is over as soon as nothing is written")
	}
	w.pass(settle, steady(host(0, 0.5)))
	if w.stands[DiskFilling] {
		t.Error("it stands although somebody has made room")
	}

	w = watching(Thresholds{})
	w.pass(day, steady(host(0, 0.2)))
	w.pass(10, grown(0.4*day/10, 0.2)) // a one-off copy
	w.pass(day, steady(host(0, 0.6)))
	if len(w.words) > 0 {
		t.Errorf("a copy: %q", w.words)
	}
	w.pass(150, grown(0.1*24, 0.6)) // 10 % per hour
	if len(w.words) != 1 || !strings.Contains(w.text, "in the last 60 minutes, and will be full in about 2 hours") {
		t.Errorf("it fills fast: %q: %s", w.words, w.text)
	}
	w.low = true
	w.pass(settle, steady(host(0, 0.96)))
	if w.stands[DiskFilling] {
		t.Error("two alarms have one cause")
	}
	w = watching(Thresholds{DiskFull: ptr(time.Duration(0))})
	w.pass(10*day, grown(0.09, 0))
	if len(w.words) > 0 {
		t.Errorf("switched off: %q", w.words)
	}
}

// An alarm raised by the previous agent stays active until its cause is gone.
func TestNextAgent(t *testing.T) {
	w := watching(Thresholds{})
	w.Begin([]api.Alarm{{Kind: HostBusy, Text: "busy"}, {Kind: "clock"}, {Kind: GuestMemory, VM: "web", Text: "full"}}, nil)
	w.pass(settle-1, steady(host(0.95, 0)))
	if !w.stands[HostBusy] || !w.stands[GuestMemory+"web"] || len(w.words) != 2 {
		t.Errorf("%q", w.words)
	}
	w.pass(1, steady(host(0.95, 0)))
	if !w.stands[HostBusy] || w.stands[GuestMemory+"web"] {
		t.Errorf("%q", w.words)
	}
}

func TestLate(t *testing.T) {
	half := 500 * time.Millisecond
	for name, c := range map[string]struct {
		t    Thresholds
		want time.Duration
	}{
		"nothing said":   {Thresholds{}, 5 * half},
		"for all":        {Thresholds{CheckpointAge: ptr(time.Minute)}, time.Minute},
		"for this one":   {Thresholds{CheckpointAge: ptr(time.Minute), Guests: []Guest{{VM: "web", CheckpointAge: ptr(10 * time.Second)}}}, 10 * time.Second},
		"never":          {Thresholds{CheckpointAge: ptr(time.Duration(0))}, math.MaxInt64},
		"less than two":  {Thresholds{CheckpointAge: ptr(half)}, 2 * half},
		"of another one": {Thresholds{Guests: []Guest{{VM: "db", CheckpointAge: ptr(10 * time.Second)}}}, 5 * half},
	} {
		if got := c.t.Late("web", half); got != c.want {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}

func TestThresholdsCheck(t *testing.T) {
	for _, bad := range []Thresholds{
		{HostCPU: ptr(0.9)}, {GuestMemory: ptr(101.0)}, {GuestMemory: ptr(math.NaN())}, {DiskFull: ptr(-time.Hour)}, {CheckpointAge: ptr(time.Millisecond)},
		{Guests: []Guest{{}}}, {Guests: []Guest{{VM: "web"}, {VM: "web"}}}, {Guests: []Guest{{VM: "web", Memory: ptr(0.0)}}},
	} {
		if bad.Check() == nil {
			t.Errorf("%+v: no error", bad)
		}
	}
	if err := (Thresholds{HostCPU: ptr(100.0), DiskFull: ptr(time.Duration(0)), Guests: []Guest{{VM: "web"}}}).Check(); err != nil {
		t.Error(err)
	}
}
