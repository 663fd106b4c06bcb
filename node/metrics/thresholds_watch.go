package metrics

import (
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
)

// Kinds of threshold alarms.
const (
	HostBusy      = "host-busy"
	GuestMemory   = "guest-memory"
	DiskFilling   = "disk-filling"
	HostMemory    = "host-memory"
	HostHot       = "host-hot"
	NetworkErrors = "network-errors"
	DiskSlow      = "disk-slow"
	GuestBusy     = "guest-busy"
)

const (
	// debounceMinutes is the number of consecutive minutes that a value must be above or below its
	// threshold to change an alarm.
	settle = 10
	// diskCalmMinutes is how long a disk must stop growing before its alarm clears, so that a disk
	// that grows only by day stays in alarm at night. Freeing diskFreedFraction of the space clears
	// the alarm sooner.
	calm = 24 * 60
	room = 0.01
)

// ThresholdMonitor compares each minute's load with the thresholds. It is not safe for concurrent
// use.
type Watch struct {
	Thresholds Thresholds
	Node       string
	Set        func(kind, guest string, on bool, text string) // raises, refreshes or clears an alarm
	// IsSpaceLow reports whether the separate alarm for low free space is active.
	Low func() bool

	levels  map[[2]string]*level
	disk    growth
	next    forecast
	fullest float64 // peak usage during the current disk alarm
}

// alarmState records whether an alarm is active, and for how many minutes its value has indicated
// otherwise.
type level struct {
	on      bool
	minutes int
	text    string
}

// Init adopts the alarms that a previous agent left active, and loads the disk usage history. It
// must be called before Step.
func (w *Watch) Begin(standing []api.Alarm, past []api.LoadPoint) {
	w.levels = map[[2]string]*level{}
	for _, a := range standing {
		if slices.Contains([]string{HostBusy, GuestMemory, DiskFilling, HostMemory, HostHot, NetworkErrors, DiskSlow, GuestBusy}, a.Kind) {
			w.levels[[2]string{a.Kind, a.VM}] = &level{on: true, text: a.Text}
			w.Set(a.Kind, a.VM, true, a.Text)
		}
	}
	for _, p := range past {
		for _, h := range p.Hosts {
			if h.Name == w.Node {
				w.disk.add(p.Time.Time, h.Disk)
			}
		}
	}
}

// Step processes the load of the last minute.
func (w *Watch) Step(now time.Time, load api.Load) {
	t, known := w.Thresholds, map[[2]string]bool{}
	see := func(kind, guest string, value, from, to float64, text string) {
		known[[2]string{kind, guest}] = true
		w.see(kind, guest, value, from, to, settle, text)
	}
	for _, h := range load.Hosts {
		if h.Name != w.Node {
			continue
		}
		from := first(hostCPU, t.HostCPU)
		see(HostBusy, "", 100*h.CPU, from, max(from-10, from/2), fmt.Sprintf("the processors of this host are %.0f %% busy, and were above %.0f %% for a while: guests are slow, and checkpoints may be late", 100*h.CPU, from))
		if from := first(memoryPressure, t.MemoryPressure); h.Pressure != nil {
			see(HostMemory, "", 100**h.Pressure, from, from/2, fmt.Sprintf("programs of this host wait for memory for %.0f %% of the time", 100**h.Pressure))
		}
		if from := first(temperature, t.Temperature); h.Celsius != nil && from > 0 {
			see(HostHot, "", *h.Celsius, from, from-5, fmt.Sprintf("a sensor of this host has %.0f °C", *h.Celsius))
		}
		if from := first(networkErrors, t.NetworkErrors); from > 0 {
			see(NetworkErrors, "", h.Errors, from, from/2, fmt.Sprintf("the network cards of this host count %.0f errors a minute", h.Errors))
		}
		known[[2]string{DiskFilling, ""}] = true
		w.stepDisk(now, h.Disk)
	}
	worst, slow := 0.0, "" // one alarm for all guests, since they share the host's disk
	for _, g := range load.Guests {
		if g.Node != w.Node {
			continue
		}
		if from := first(diskLatency, t.of(g.VM).DiskLatency, t.DiskLatency); from > 0 && float64(g.Latency)/float64(from) > worst {
			worst, slow = float64(g.Latency)/float64(from), fmt.Sprintf("guests wait for their disks: %s for %v a request", g.VM, g.Latency.Round(time.Millisecond))
		}
		if from := first(guestCPU, t.of(g.VM).CPU, t.GuestCPU); g.CPUs > 0 && from < 100 {
			busy := min(100, 100*g.CPU/float64(g.CPUs))
			see(GuestBusy, g.VM, busy, from, from*0.9, fmt.Sprintf("the processors of %s are %.0f %% busy", g.VM, busy))
		}
		if g.MemoryUsed != nil {
			from := first(guestMemory, t.of(g.VM).Memory, t.GuestMemory)
			see(GuestMemory, g.VM, 100**g.MemoryUsed, from, max(from-5, from/2), fmt.Sprintf("%s uses %.0f %% of its memory", g.VM, 100**g.MemoryUsed))
		}
	}
	if w.levels[[2]string{HostMemory, ""}] != nil && !w.stands(DiskSlow) {
		worst = 0 // slow disks are a symptom of memory pressure
	}
	see(DiskSlow, "", worst, 1, 0.5, slow)
	for key := range w.levels {
		if !known[key] { // the guest migrated or stopped, or its agent does not respond
			w.see(key[0], key[1], 0, 1, 1, settle, "")
		}
	}
}

// isActive reports whether the host-level alarm of the given kind is active.
func (w *Watch) stands(kind string) bool {
	l := w.levels[[2]string{kind, ""}]
	return l != nil && l.on
}

func (w *Watch) stepDisk(now time.Time, used float64) {
	if w.disk.add(now, used) {
		w.next = w.disk.forecast(now)
	}
	soon := first(diskFull, w.Thresholds.DiskFull)
	low := w.Low()
	share := 0.0 // threshold divided by time left; above 1 raises the alarm
	if w.next.steady && !low {
		share = float64(soon) / float64(max(w.next.left, 1))
	}
	end := calm
	if low || soon == 0 || used < w.fullest-room {
		end = settle
	}
	w.see(DiskFilling, "", share, 1, 0.5, end, fmt.Sprintf("the file system with the disks of guests is %.0f %% full. It grew all the time in the last %s, and will be full in about %s",
		100*used, hours(w.next.seen), hours(w.next.left)))
	if w.stands(DiskFilling) {
		w.fullest = max(w.fullest, used)
	} else {
		w.fullest = 0
	}
}

// update raises an alarm once value has been above raiseAt for debounceMinutes, and clears it once
// value has been below clearAt for clearMinutes.
func (w *Watch) see(kind, guest string, value, from, to float64, end int, text string) {
	key := [2]string{kind, guest}
	l := w.levels[key]
	if l == nil {
		l = &level{}
		w.levels[key] = l
	}
	above := value > from || l.on && value >= to
	if l.on && above {
		l.text = text
	}
	needs := settle
	if l.on {
		needs = end
	}
	if above == l.on {
		l.minutes = 0
	} else if l.minutes++; l.minutes >= needs {
		l.on, l.minutes, l.text = above, 0, text
		if !l.on {
			w.Set(kind, guest, false, "")
		}
	}
	switch {
	case l.on:
		w.Set(kind, guest, true, l.text)
	case l.minutes == 0:
		delete(w.levels, key)
	}
}

// formatRoughly formats a long duration in whole minutes, hours or days.
func hours(d time.Duration) string {
	if d < 90*time.Minute {
		return fmt.Sprintf("%.0f minutes", d.Minutes())
	}
	if d < 48*time.Hour {
		return fmt.Sprintf("%.0f hours", d.Hours())
	}
	return fmt.Sprintf("%.0f days", d.Hours()/24)
}
