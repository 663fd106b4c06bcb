package metrics

import (
	"fmt"
	"slices"
	"time"

	"vmctl/node/api"
)

// Kinds of threshold alarms.
const (
	AlarmHostBusy      = "host-busy"
	AlarmGuestMemory   = "guest-memory"
	AlarmDiskFilling   = "disk-filling"
	AlarmHostMemory    = "host-memory"
	AlarmHostHot       = "host-hot"
	AlarmNetworkErrors = "network-errors"
	AlarmDiskSlow      = "disk-slow"
	AlarmGuestBusy     = "guest-busy"
)

const (
	// debounceMinutes is the number of consecutive minutes that a value must be above or below its
	// threshold to change an alarm.
	debounceMinutes = 10
	// diskCalmMinutes is how long a file system's usage must stop growing before the alarm that it
	// is filling up clears. The alarm thus stays active at night if usage grows only by day.
	// Freeing diskFreedFraction of the space clears the alarm sooner.
	diskCalmMinutes   = 24 * 60
	diskFreedFraction = 0.01
)

// ThresholdMonitor compares each minute's load with the thresholds. It is not safe for concurrent
// use.
type ThresholdMonitor struct {
	Thresholds Thresholds
	Node       string
	SetAlarm   func(kind, guest string, on bool, text string) // raises, refreshes or clears an alarm
	// IsSpaceLow reports whether the separate alarm for low free space is active.
	IsSpaceLow func() bool

	alarms       map[[2]string]*alarmState
	disk         diskHistory
	diskForecast forecast
	peakUsed     float64 // highest used fraction of the file system since the disk-filling alarm was raised
}

// alarmState records whether an alarm is active, and for how many consecutive minutes the measured
// value has called for the opposite state.
type alarmState struct {
	on      bool
	minutes int
	text    string
}

// RestoreState takes over the alarms that a previous agent left active, and loads the disk usage
// history. It must be called before the first load sample is processed.
func (w *ThresholdMonitor) RestoreState(activeAlarms []api.Alarm, loadHistory []api.LoadPoint) {
	w.alarms = map[[2]string]*alarmState{}
	for _, a := range activeAlarms {
		kinds := []string{
			AlarmHostBusy, AlarmGuestMemory, AlarmDiskFilling, AlarmHostMemory, AlarmHostHot, AlarmNetworkErrors, AlarmDiskSlow, AlarmGuestBusy,
		}
		if slices.Contains(kinds, a.Kind) {
			w.alarms[[2]string{a.Kind, a.VM}] = &alarmState{on: true, text: a.Text}
			w.SetAlarm(a.Kind, a.VM, true, a.Text)
		}
	}
	for _, p := range loadHistory {
		for _, h := range p.Hosts {
			if h.Name == w.Node {
				w.disk.add(p.Time.Time, h.Disk)
			}
		}
	}
}

// UpdateLoadAlarms compares the load of the last minute with the thresholds, and raises or clears
// alarms.
func (w *ThresholdMonitor) UpdateLoadAlarms(now time.Time, load api.Load) {
	t, observed := w.Thresholds, map[[2]string]bool{}
	observe := func(kind, guest string, value, raiseAt, clearAt float64, text string) {
		observed[[2]string{kind, guest}] = true
		w.update(kind, guest, value, raiseAt, clearAt, debounceMinutes, text)
	}
	for _, h := range load.Hosts {
		if h.Name != w.Node {
			continue
		}
		raiseAt := firstSetOr(defaultHostCPU, t.HostCPU)
		text := fmt.Sprintf("the CPUs of this host are %.0f %% busy and have been above %.0f %% for a while: guests are slow, and checkpoints may be late",
			100*h.CPU, raiseAt)
		observe(AlarmHostBusy, "", 100*h.CPU, raiseAt, max(raiseAt-10, raiseAt/2), text)
		if raiseAt := firstSetOr(defaultMemoryPressure, t.MemoryPressure); h.Pressure != nil {
			text := fmt.Sprintf("processes on this host are stalled on memory %.0f %% of the time", 100**h.Pressure)
			observe(AlarmHostMemory, "", 100**h.Pressure, raiseAt, raiseAt/2, text)
		}
		if raiseAt := firstSetOr(defaultTemperature, t.Temperature); h.Celsius != nil && raiseAt > 0 {
			observe(AlarmHostHot, "", *h.Celsius, raiseAt, raiseAt-5, fmt.Sprintf("a sensor of this host reads %.0f °C", *h.Celsius))
		}
		if raiseAt := firstSetOr(defaultNetworkErrors, t.NetworkErrors); raiseAt > 0 {
			observe(AlarmNetworkErrors, "", h.Errors, raiseAt, raiseAt/2, fmt.Sprintf("the NICs of this host report %.0f errors per minute", h.Errors))
		}
		observed[[2]string{AlarmDiskFilling, ""}] = true
		w.stepDisk(now, h.Disk)
	}
	worst, slow := 0.0, "" // find the guest with the worst disk latency: all guests share the host's disk, so they share one alarm
	for _, g := range load.Guests {
		if g.Node != w.Node {
			continue
		}
		if raiseAt := firstSetOr(defaultDiskLatency, t.forGuest(g.VM).DiskLatency, t.DiskLatency); raiseAt > 0 && float64(g.Latency)/float64(raiseAt) > worst {
			worst = float64(g.Latency) / float64(raiseAt)
			slow = fmt.Sprintf("guest disk latency is high: %s for %v per request", g.VM, g.Latency.Round(time.Millisecond))
		}
		if raiseAt := firstSetOr(defaultGuestCPU, t.forGuest(g.VM).CPU, t.GuestCPU); g.CPUs > 0 && raiseAt < 100 {
			busy := min(100, 100*g.CPU/float64(g.CPUs))
			observe(AlarmGuestBusy, g.VM, busy, raiseAt, raiseAt*0.9, fmt.Sprintf("the vCPUs of %s are %.0f %% busy", g.VM, busy))
		}
		if g.MemoryUsed != nil {
			raiseAt := firstSetOr(defaultGuestMemory, t.forGuest(g.VM).Memory, t.GuestMemory)
			text := fmt.Sprintf("%s uses %.0f %% of its memory", g.VM, 100**g.MemoryUsed)
			observe(AlarmGuestMemory, g.VM, 100**g.MemoryUsed, raiseAt, max(raiseAt-5, raiseAt/2), text)
		}
	}
	if w.alarms[[2]string{AlarmHostMemory, ""}] != nil && !w.isActive(AlarmDiskSlow) {
		worst = 0 // raise no disk latency alarm, because memory pressure explains the slow disks
	}
	observe(AlarmDiskSlow, "", worst, 1, 0.5, slow)
	for key := range w.alarms {
		if !observed[key] { // the guest migrated or stopped, or its guest agent does not respond
			w.update(key[0], key[1], 0, 1, 1, debounceMinutes, "")
		}
	}
}

// isActive reports whether the host-level alarm of the given kind is active.
func (w *ThresholdMonitor) isActive(kind string) bool {
	l := w.alarms[[2]string{kind, ""}]
	return l != nil && l.on
}

func (w *ThresholdMonitor) stepDisk(now time.Time, used float64) {
	if w.disk.add(now, used) {
		w.diskForecast = w.disk.forecast(now)
	}
	threshold := firstSetOr(defaultDiskFull, w.Thresholds.DiskFull)
	low := w.IsSpaceLow()
	urgency := 0.0 // the disk-full threshold divided by the forecast time until full; above 1 raises the alarm
	if w.diskForecast.steady && !low {
		urgency = float64(threshold) / float64(max(w.diskForecast.left, 1))
	}
	clearMinutes := diskCalmMinutes
	if low || threshold == 0 || used < w.peakUsed-diskFreedFraction {
		clearMinutes = debounceMinutes
	}
	text := fmt.Sprintf("the file system with the disks of guests is %.0f %% full. It grew all the time in the last %s, and will be full in about %s",
		100*used, formatRoughly(w.diskForecast.window), formatRoughly(w.diskForecast.left))
	w.update(AlarmDiskFilling, "", urgency, 1, 0.5, clearMinutes, text)
	if w.isActive(AlarmDiskFilling) {
		w.peakUsed = max(w.peakUsed, used)
	} else {
		w.peakUsed = 0
	}
}

// update raises an alarm once value has been above raiseAt for debounceMinutes, and clears it once
// value has been below clearAt for clearMinutes.
func (w *ThresholdMonitor) update(kind, guest string, value, raiseAt, clearAt float64, clearMinutes int, text string) {
	key := [2]string{kind, guest}
	l := w.alarms[key]
	if l == nil {
		l = &alarmState{}
		w.alarms[key] = l
	}
	above := value > raiseAt || l.on && value >= clearAt
	if l.on && above {
		l.text = text
	}
	needs := debounceMinutes
	if l.on {
		needs = clearMinutes
	}
	if above == l.on {
		l.minutes = 0
	} else if l.minutes++; l.minutes >= needs {
		l.on, l.minutes, l.text = above, 0, text
		if !l.on {
			w.SetAlarm(kind, guest, false, "")
		}
	}
	switch {
	case l.on:
		w.SetAlarm(kind, guest, true, l.text)
	case l.minutes == 0:
		delete(w.alarms, key)
	}
}

// formatRoughly formats a long duration in whole minutes, hours or days.
func formatRoughly(d time.Duration) string {
	if d < 90*time.Minute {
		return fmt.Sprintf("%.0f minutes", d.Minutes())
	}
	if d < 48*time.Hour {
		return fmt.Sprintf("%.0f hours", d.Hours())
	}
	return fmt.Sprintf("%.0f days", d.Hours()/24)
}

// diskHistory is a file system's usage over the last week, sampled every ten minutes.
type diskHistory []diskSample

type diskSample struct {
	at   time.Time
	used float64
}

const (
	diskSampleInterval = 10 * time.Minute
	week               = 7 * 24 * time.Hour
)

// add records the used fraction unless the last sample is too recent, and reports whether it did.
func (g *diskHistory) add(now time.Time, used float64) (added bool) {
	if n := len(*g); n > 0 {
		last := (*g)[n-1].at
		if now.Before(last) { // the clock was set back
			*g = nil
		} else if now.Sub(last) < diskSampleInterval-time.Minute/2 {
			return false
		}
	}
	*g = append(*g, diskSample{now, used})
	for now.Sub((*g)[0].at) > week+2*diskSampleInterval {
		*g = (*g)[1:]
	}
	return true
}

// at returns the used fraction at a given time, if there is a sample near that time.
func (g diskHistory) at(then time.Time) (float64, bool) {
	const tolerance = diskSampleInterval * 2 / 3
	i, _ := slices.BinarySearchFunc(g, then.Add(-tolerance), func(f diskSample, t time.Time) int { return f.at.Compare(t) })
	if i == len(g) || g[i].at.Sub(then) > tolerance {
		return 0, false
	}
	return g[i].used, true
}

// growthWindows are the periods over which a file system's growth rate is measured. A forecast
// reaches at most forecastHorizon times as far ahead as the period that it is based on.
var growthWindows = []time.Duration{time.Hour, 6 * time.Hour, 24 * time.Hour, week}

const forecastHorizon = 2

// forecast is the time left until a file system is full, if its usage keeps growing as it did
// during the most recent period of length window.
type forecast struct {
	left, window time.Duration
	steady       bool // steady growth was found; otherwise the other fields are zero
}

// forecast predicts when the file system will be full. It extrapolates the growth over each period
// in growthWindows and returns the earliest result. A period counts only if usage grew in each of
// its four quarters, so that a new guest or a one-off copy is not taken for a trend.
func (g diskHistory) forecast(now time.Time) (f forecast) {
	for _, span := range growthWindows {
		var used [5]float64
		steady := true
		for i := range used {
			var known bool
			used[i], known = g.at(now.Add(-span + time.Duration(i)*span/4))
			steady = steady && known
		}
		grown := used[4] - used[0]
		for i := range 4 {
			steady = steady && used[i+1]-used[i] >= grown/8
		}
		if !steady || grown <= 0 {
			continue
		}
		if until := time.Duration(min((1-used[4])/grown, 2*forecastHorizon) * float64(span)); until <= forecastHorizon*span && (!f.steady || until < f.left) {
			f = forecast{until, span, true}
		}
	}
	return f
}
