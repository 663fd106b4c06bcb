package cli

import (
	"bytes"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"vmctl/node/api"
)

func nodeUsageAt(seconds int64, node string, guests ...api.GuestUsage) api.NodeUsage {
	return api.NodeUsage{
		Node: node, Time: api.Time{Time: time.Unix(seconds, 0)}, Guests: guests,
		Host: api.HostUsage{CPUs: 2, BusySeconds: float64(2 * seconds), MemoryBytes: 100, AvailableBytes: 25, SpaceBytes: 8, SpaceFreeBytes: 6},
	}
}

func guestUsage(name string, cpu float64, written int64) api.GuestUsage {
	return api.GuestUsage{
		VM: name, UUID: name, CPUSeconds: cpu, ResidentBytes: 1 << 20, Disks: []api.DiskUsage{{WrittenBytes: written}, {WrittenBytes: written}},
	}
}

func TestLoadView(t *testing.T) {
	var s loadView
	s.Add(nodeUsageAt(10, "a", guestUsage("quiet", 5, 0), guestUsage("busy", 5, 1<<20), guestUsage("reset", 9, 0)),
		nodeUsageAt(14, "a", guestUsage("quiet", 5, 0), guestUsage("busy", 11, 3<<20), guestUsage("reset", 1, 0), guestUsage("fresh", 1, 0)))
	s.Add(nodeUsageAt(10, "b"), nodeUsageAt(10, "b", guestUsage("never", 1, 1))) // no time has passed
	if len(s.Hosts) != 1 || s.Hosts[0] != (api.HostLoad{Name: "a", CPU: 1, Memory: 0.75, Disk: 0.25}) {
		t.Errorf("hosts: %+v", s.Hosts)
	}
	s.sort("cpu")
	if len(s.Guests) != 2 || s.Guests[0].VM != "busy" || s.Guests[0].CPU != 1.5 || s.Guests[0].Written != 1<<20 || s.Guests[1].VM != "quiet" {
		t.Errorf("guests: %+v", s.Guests)
	}
	s.sort("vm")
	if s.Guests[1].VM != "quiet" {
		t.Errorf("by name: %+v", s.Guests)
	}
	var out bytes.Buffer
	w := tabwriter.NewWriter(&out, 0, 4, 2, ' ', 0)
	s.print(w)
	_ = w.Flush()
	for _, want := range []string{"a     100 %  75 %", "busy   a     1.50"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("missing %q in\n%s", want, &out)
		}
	}
}

// TestLoadHistory checks the graph of a night's load, including the gaps without samples.
func TestLoadHistory(t *testing.T) {
	now := time.Date(2026, 1, 2, 9, 0, 0, 0, time.Local)
	since := now.Add(-graphColumns * 15 * time.Minute)
	var points []api.LoadPoint
	for i := range graphColumns {
		load := api.Load{Hosts: []api.HostLoad{{Name: "a", CPU: 0.05}}, Guests: []api.GuestLoad{{VM: "web", Node: "a", CPU: 0.1}}}
		switch {
		case i == 20:
			load.Hosts[0].CPU, load.Guests[0].CPU = 1, 2
		case i > 20 && i < 24:
			continue
		}
		points = append(points, api.LoadPoint{Time: api.Time{Time: since.Add(time.Duration(i+1) * 15 * time.Minute)}, Load: load})
	}
	var out bytes.Buffer
	w := tabwriter.NewWriter(&out, 0, 4, 2, ' ', 0)
	mean := loadView{Load: api.Load{Hosts: []api.HostLoad{{Name: "a", CPU: 0.07, Disk: 0.5}}, Guests: []api.GuestLoad{{VM: "web", Node: "a", CPU: 0.14}}}}
	printLoadHistory(w, mean, points, since, now)
	_ = w.Flush()
	graph := strings.Repeat("▁", 20) + "█   " + strings.Repeat("▁", 24)
	for _, want := range []string{
		"Thu 21:00 - Fri 09:00", "a     7 %  100 %  0 %     50 %  " + graph,
		"web    a     0.14  2.00  0 B     0 B     0 B        0 B   0 B    " + graph,
	} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("missing %q in\n%s", want, &out)
		}
	}
}
