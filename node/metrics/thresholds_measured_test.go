package metrics

import (
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
)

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
