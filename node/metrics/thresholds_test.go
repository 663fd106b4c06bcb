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
type testMonitor struct {
	ThresholdMonitor
	minute      int
	active      map[string]bool
	transitions []string
	text        string
	low         bool
}

func newTestMonitor(t Thresholds) *testMonitor {
	w := &testMonitor{active: map[string]bool{}}
	setAlarm := func(kind, guest string, on bool, text string) {
		if w.active[kind+guest] != on {
			w.active[kind+guest] = on
			w.transitions = append(w.transitions, fmt.Sprintf("%d %s%s %t", w.minute, kind, guest, on))
		}
		w.text = text
	}
	w.ThresholdMonitor = ThresholdMonitor{Thresholds: t, Node: "a", IsSpaceLow: func() bool { return w.low }, SetAlarm: setAlarm}
	w.RestoreState(nil, nil)
	return w
}

func (w *testMonitor) advance(minutes int, load func(int) api.Load) {
	for i := range minutes {
		w.minute++
		w.UpdateLoadAlarms(time.Unix(int64(60*w.minute), 0), load(i))
	}
}

func host(cpu, disk float64) api.Load {
	return api.Load{Hosts: []api.HostLoad{{Name: "b", CPU: 1, Disk: 0.99}, {Name: "a", CPU: cpu, Disk: disk}}}
}

func steady(l api.Load) func(int) api.Load { return func(int) api.Load { return l } }

// Short spikes raise no alarm, and an active alarm does not flap.
func TestHostBusy(t *testing.T) {
	w := newTestMonitor(Thresholds{})
	w.advance(60, func(i int) api.Load { return host([]float64{1, 1, 1, 0.2}[i%4], 0) })
	w.advance(20, steady(host(0.95, 0)))
	w.advance(60, func(i int) api.Load { return host([]float64{0.95, 0.85}[i%2], 0) }) // around the threshold
	w.advance(60, func(i int) api.Load { return host([]float64{0.1, 0.1, 0.1, 1}[i%4], 0) })
	w.advance(20, steady(host(0.1, 0)))
	if want := []string{"70 host-busy true", "210 host-busy false"}; !slices.Equal(w.transitions, want) {
		t.Errorf("%q, want %q", w.transitions, want)
	}
	w = newTestMonitor(Thresholds{HostCPU: ptr(50.0)})
	w.advance(10, steady(host(0.6, 0)))
	if want := []string{"10 host-busy true"}; !slices.Equal(w.transitions, want) {
		t.Errorf("with a custom threshold: %q, want %q", w.transitions, want)
	}
}

func TestGuestMemory(t *testing.T) {
	w := newTestMonitor(Thresholds{Guests: []GuestThresholds{{VM: "db", Memory: ptr(99.0)}}})
	load := api.Load{Guests: []api.GuestLoad{
		{VM: "db", Node: "a", MemoryUsed: ptr(0.97)}, {VM: "web", Node: "a", MemoryUsed: ptr(0.97)},
		{VM: "mail", Node: "a"}, {VM: "there", Node: "b", MemoryUsed: ptr(1.0)},
	}}
	w.advance(20, steady(load))
	if w.text != "web uses 97 % of its memory" {
		t.Error(w.text)
	}
	w.advance(20, steady(api.Load{})) // the guests migrated or stopped
	if want := []string{"10 guest-memoryweb true", "30 guest-memoryweb false"}; !slices.Equal(w.transitions, want) {
		t.Errorf("%q, want %q", w.transitions, want)
	}
	if len(w.alarms) > 0 {
		t.Errorf("%d guests are tracked: %v", len(w.alarms), w.alarms)
	}
}

// Steady growth of disk usage over days or hours raises the alarm before the disk is full. A
// one-off copy raises no alarm, nor does a disk that already has the low-space alarm.
func TestDiskFilling(t *testing.T) {
	const day = 24 * 60
	grown := func(perDay, from float64) func(int) api.Load {
		return func(i int) api.Load { return host(0, from+perDay*float64(i)/day) }
	}
	w := newTestMonitor(Thresholds{})
	w.advance(12*day, grown(0.05, 0.3)) // after 11 days the disk is 85 % used, and 3 days from full
	if len(w.transitions) != 1 || w.transitions[0] != "15850 disk-filling true" {
		t.Errorf("%q: %s", w.transitions, w.text)
	}
	if !strings.Contains(w.text, "90 % full. It grew all the time in the last 7 days, and will be full in about 2 days") {
		t.Error(w.text)
	}
	w.advance(day/2, steady(host(0, 0.9))) // no growth at night
	if !w.active[AlarmDiskFilling] {
		t.Error("the alarm cleared as soon as writes paused")
	}
	w.advance(debounceMinutes, steady(host(0, 0.5)))
	if w.active[AlarmDiskFilling] {
		t.Error("the alarm is still active after space was freed")
	}

	w = newTestMonitor(Thresholds{})
	w.advance(day, steady(host(0, 0.2)))
	w.advance(10, grown(0.4*day/10, 0.2)) // a one-off copy
	w.advance(day, steady(host(0, 0.6)))
	if len(w.transitions) > 0 {
		t.Errorf("a copy: %q", w.transitions)
	}
	w.advance(150, grown(0.1*24, 0.6)) // 10 % per hour
	if len(w.transitions) != 1 || !strings.Contains(w.text, "in the last 60 minutes, and will be full in about 2 hours") {
		t.Errorf("with fast growth: %q: %s", w.transitions, w.text)
	}
	w.low = true
	w.advance(debounceMinutes, steady(host(0, 0.96)))
	if w.active[AlarmDiskFilling] {
		t.Error("the disk-filling alarm is still active on a disk that is already nearly full")
	}
	w = newTestMonitor(Thresholds{DiskFull: ptr(time.Duration(0))})
	w.advance(10*day, grown(0.09, 0))
	if len(w.transitions) > 0 {
		t.Errorf("with the alarm disabled: %q", w.transitions)
	}
}

// An alarm raised by the previous agent stays active until its cause is gone.
func TestAlarmsSurviveAgentRestart(t *testing.T) {
	w := newTestMonitor(Thresholds{})
	w.RestoreState([]api.Alarm{{Kind: AlarmHostBusy, Text: "busy"}, {Kind: "clock"}, {Kind: AlarmGuestMemory, VM: "web", Text: "full"}}, nil)
	w.advance(debounceMinutes-1, steady(host(0.95, 0)))
	if !w.active[AlarmHostBusy] || !w.active[AlarmGuestMemory+"web"] || len(w.transitions) != 2 {
		t.Errorf("%q", w.transitions)
	}
	w.advance(1, steady(host(0.95, 0)))
	if !w.active[AlarmHostBusy] || w.active[AlarmGuestMemory+"web"] {
		t.Errorf("%q", w.transitions)
	}
}

func TestMaxCheckpointAge(t *testing.T) {
	half := 500 * time.Millisecond
	for name, c := range map[string]struct {
		t    Thresholds
		want time.Duration
	}{
		"nothing said": {Thresholds{}, 5 * half},
		"for all":      {Thresholds{CheckpointAge: ptr(time.Minute)}, time.Minute},
		"for this one": {
			Thresholds{CheckpointAge: ptr(time.Minute), Guests: []GuestThresholds{{VM: "web", CheckpointAge: ptr(10 * time.Second)}}},
			10 * time.Second,
		},
		"never":          {Thresholds{CheckpointAge: ptr(time.Duration(0))}, math.MaxInt64},
		"less than two":  {Thresholds{CheckpointAge: ptr(half)}, 2 * half},
		"of another one": {Thresholds{Guests: []GuestThresholds{{VM: "db", CheckpointAge: ptr(10 * time.Second)}}}, 5 * half},
	} {
		if got := c.t.MaxCheckpointAge("web", half); got != c.want {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}

func TestThresholdsCheck(t *testing.T) {
	for _, bad := range []Thresholds{
		{HostCPU: ptr(0.9)}, {GuestMemory: ptr(101.0)}, {GuestMemory: ptr(math.NaN())}, {DiskFull: ptr(-time.Hour)}, {CheckpointAge: ptr(time.Millisecond)},
		{Guests: []GuestThresholds{{}}}, {Guests: []GuestThresholds{{VM: "web"}, {VM: "web"}}}, {Guests: []GuestThresholds{{VM: "web", Memory: ptr(0.0)}}},
	} {
		if bad.Check() == nil {
			t.Errorf("%+v: no error", bad)
		}
	}
	if err := (Thresholds{HostCPU: ptr(100.0), DiskFull: ptr(time.Duration(0)), Guests: []GuestThresholds{{VM: "web"}}}).Check(); err != nil {
		t.Error(err)
	}
}

// A disk that would take centuries to fill, which would overflow a Duration, yields no forecast.
func TestFullInCenturies(t *testing.T) {
	var g diskHistory
	for i, now := 0, time.Now(); i < 12; i, now = i+1, now.Add(diskSampleInterval) {
		g.add(now, 0.1+float64(i)*1e-9)
		if f := g.forecast(now); f.steady {
			t.Fatalf("full in %v", f.left)
		}
	}
}

// minuteLoad returns the load that the agent computes from two samples of node a, one minute apart.
// set modifies the second sample.
func minuteLoad(set func(*api.HostUsage, []api.GuestUsage)) (load api.Load) {
	sample := func(seconds int64) api.NodeUsage {
		host := api.HostUsage{CPUs: 8, Cards: []api.NICUsage{{Name: "eth0", Errors: 5000}}}
		u := api.NodeUsage{Node: "a", Time: api.Time{Time: time.Unix(seconds, 0)}, Host: host}
		for _, name := range []string{"web", "db"} {
			u.Guests = append(u.Guests, api.GuestUsage{VM: name, UUID: name, CPUs: 2, Disks: []api.DiskUsage{{Name: "disk0"}}})
		}
		return u
	}
	after := sample(60)
	set(&after.Host, after.Guests)
	load.Add(sample(0), after)
	return load
}

func slowDisk(g *api.GuestUsage, seconds float64) {
	g.Disks[0].Writes, g.Disks[0].WriteSeconds = 10, 10*seconds
}

// Each alarm is raised above its threshold, stays active slightly below it, and clears well below
// it.
func TestAlarmHysteresis(t *testing.T) {
	for alarm, c := range map[string]struct {
		above, near, below float64
		set                func(float64, *api.HostUsage, []api.GuestUsage)
		text               string
	}{
		AlarmHostMemory:    {0.2, 0.08, 0.04, func(v float64, h *api.HostUsage, _ []api.GuestUsage) { h.MemoryPressure = &v }, "20 %"},
		AlarmHostHot:       {95, 87, 84, func(v float64, h *api.HostUsage, _ []api.GuestUsage) { h.Celsius = &v }, "95 °C"},
		AlarmNetworkErrors: {30, 7, 2, func(v float64, h *api.HostUsage, _ []api.GuestUsage) { h.Cards[0].Errors += int64(v) }, "30 errors"},
		AlarmDiskSlow: {0.8, 0.3, 0.1, func(v float64, _ *api.HostUsage, g []api.GuestUsage) {
			slowDisk(&g[0], v*0.9)
			slowDisk(&g[1], v)
		}, "db for 800ms"},
		AlarmGuestBusy + "web": {0.9, 0.75, 0.5, func(v float64, _ *api.HostUsage, g []api.GuestUsage) {
			g[0].CPUSeconds, g[1].CPUSeconds = 120*v, 120*v
		}, "90 % busy"},
	} {
		w := newTestMonitor(Thresholds{Guests: []GuestThresholds{{VM: "web", CPU: ptr(80.0)}}})
		at := func(minutes int, v float64) {
			w.advance(minutes, steady(minuteLoad(func(h *api.HostUsage, g []api.GuestUsage) { c.set(v, h, g) })))
		}
		at(20, c.near)
		at(9, c.above)
		at(1, c.near)
		if at(20, c.above); !strings.Contains(w.text, c.text) {
			t.Errorf("%s: %q", alarm, w.text)
		}
		at(20, c.near)
		at(20, c.below)
		if want := []string{"40 " + alarm + " true", "80 " + alarm + " false"}; !slices.Equal(w.transitions, want) {
			t.Errorf("%q, want %q", w.transitions, want)
		}
	}
}

func TestNoAlarm(t *testing.T) {
	for why, c := range map[string]struct {
		Thresholds
		set func(*api.HostUsage, []api.GuestUsage)
	}{
		"nothing is known": {Thresholds{Temperature: ptr(1.0), MemoryPressure: ptr(1.0)}, func(*api.HostUsage, []api.GuestUsage) {}},
		"a card is new":    {Thresholds{}, func(h *api.HostUsage, _ []api.GuestUsage) { h.Cards[0].Name = "eth1" }},
		"a guest may wait": {
			Thresholds{Guests: []GuestThresholds{{VM: "web", DiskLatency: ptr(2 * time.Second)}}},
			func(_ *api.HostUsage, g []api.GuestUsage) { slowDisk(&g[0], 1) },
		},
		"they are off": {
			Thresholds{Temperature: ptr(0.0), NetworkErrors: ptr(0.0), DiskLatency: ptr(time.Duration(0)), MemoryPressure: ptr(100.0)},
			func(h *api.HostUsage, g []api.GuestUsage) {
				h.Celsius, h.MemoryPressure, h.Cards[0].Errors, g[0].CPUSeconds = ptr(120.0), ptr(1.0), 9000, 130
				slowDisk(&g[0], 5)
			},
		},
	} {
		w := newTestMonitor(c.Thresholds)
		if w.advance(30, steady(minuteLoad(c.set))); len(w.transitions) > 0 {
			t.Errorf("%s: %q", why, w.transitions)
		}
	}
}

func TestOneAlarmForSwapping(t *testing.T) {
	w := newTestMonitor(Thresholds{})
	w.advance(30, steady(minuteLoad(func(h *api.HostUsage, g []api.GuestUsage) { h.MemoryPressure = ptr(0.5); slowDisk(&g[0], 2) })))
	if want := []string{"10 host-memory true"}; !slices.Equal(w.transitions, want) {
		t.Errorf("%q, want %q", w.transitions, want)
	}
}

func TestInvalidThresholds(t *testing.T) {
	for want, wrong := range map[string]Thresholds{
		"temperature": {Temperature: ptr(-1.0)}, "guest-cpu": {GuestCPU: ptr(101.0)},
		"balance-cpu": {BalanceCPU: ptr(0.0)}, "balance-after": {BalanceAfter: ptr(time.Duration(0))},
		"cpu of web":   {Guests: []GuestThresholds{{VM: "web", CPU: ptr(0.5)}}},
		"disk-latency": {Guests: []GuestThresholds{{VM: "web", DiskLatency: ptr(-time.Second)}}},
	} {
		if err := wrong.Check(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", want, err)
		}
	}
}
