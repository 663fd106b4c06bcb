package watchdog

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"vmctl/vm/boottime"
	"vmctl/vm/guard"
)

// retryInterval is the delay before the device is opened again after a failure.
const retryInterval = time.Second

// finalFeedLead times the last feed of the watchdog device. The daemon feeds it this long before an
// expiring lease forbids further feeding.
const finalFeedLead = 2 * time.Millisecond

// DaemonConfig configures the watchdog daemon.
type DaemonConfig struct {
	Device           string
	Socket           string        // socket on which the daemon serves agents
	GuestStopTimeout time.Duration // how long a failover allows for stopping a guest after its lease has expired
	Open             func(path string) (Device, error)
	Log              *slog.Logger
}

// daemon feeds the watchdog device. Only the goroutine that executes run may access its fields,
// except for the channels.
type daemon struct {
	config        DaemonConfig
	tasks         sync.WaitGroup
	reports       chan report
	added         chan *guard.Client
	stateRequests chan chan DaemonState
	leases        chan time.Duration
	agentDeltas   chan int // +1 when an agent connects, -1 when it disconnects

	guests     map[int]guestState
	idByLaunch map[string]int // keys into guests, by the guard's launch ID
	serial     int
	numAgents  int // number of connected agents

	device        Device
	lease         time.Duration // the last lease duration that an agent reported, or 0
	timing        timing
	shortestLease time.Duration // shortest lease the device supports; 0 until it is opened
	lastFeed      int64         // time of the last feed, or 0
	feeds         uint64
	lastError     string
	retryAt       int64 // earliest time to open the device again
}

// report carries a guard's latest status, or the news that its QEMU has exited.
type report struct {
	id   int
	gone bool
	guestState
}

func newDaemon(c DaemonConfig) *daemon {
	return &daemon{
		config:        c,
		reports:       make(chan report),
		added:         make(chan *guard.Client),
		stateRequests: make(chan chan DaemonState),
		agentDeltas:   make(chan int),
		leases:        make(chan time.Duration),
		guests:        map[int]guestState{},
		idByLaunch:    map[string]int{},
		// Assume a 1 s timeout until the device reports its own.
		timing: computeTiming(time.Second, c.GuestStopTimeout, 0),
	}
}

// run manages the device until no guest is monitored and either stop is closed or no agent is
// connected. The device is disarmed before run returns.
func (d *daemon) run(ctx context.Context, stop <-chan struct{}) {
	wake := time.NewTimer(0)
	defer wake.Stop()
	stopping := false
	firstAgentTimeout := time.After(retryInterval) // how long to wait for the first agent
	for waiting := true; ; {
		d.updateDevice(boottime.NowNS())
		if len(d.guests) == 0 && d.device == nil && (stopping || d.numAgents == 0 && !waiting) {
			return
		}
		wake.Reset(d.nextUpdateDelay(boottime.NowNS()))
		select {
		case r := <-d.reports:
			d.applyReport(r)
		case c := <-d.added:
			d.addGuest(ctx, c)
		case answer := <-d.stateRequests:
			answer <- d.state()
		case d.lease = <-d.leases:
			d.timing = computeTiming(time.Duration(d.timing.timeout), d.config.GuestStopTimeout, d.lease)
		case n := <-d.agentDeltas:
			d.numAgents += n
			waiting = false
		case <-firstAgentTimeout:
			waiting = false
		case <-stop:
			stop, stopping = nil, true
		case <-wake.C:
		}
	}
}

// updateDevice arms, feeds or disarms the watchdog device as the guests' lease deadlines require.
func (d *daemon) updateDevice(now int64) {
	until, leased := feedDeadline(d.guests, d.timing)
	switch {
	case d.device == nil && (!leased || now > until || now < d.retryAt || !canArm(d.guests, d.timing, now)):
		return
	case d.device == nil:
		d.open(now)
	case !leased && d.device.CanDisarm():
		d.disarm(now)
		return
	}
	due := now >= d.lastFeed+d.feedInterval() || now >= until-int64(finalFeedLead) && d.lastFeed < until-int64(finalFeedLead)
	if d.device == nil || now > until || !due {
		return
	}
	if err := d.device.Feed(); err != nil {
		d.fail(err)
		return
	}
	d.lastFeed, d.lastError = now, ""
	d.feeds++
}

func (d *daemon) feedInterval() int64 { return d.timing.timeout / 5 }

func (d *daemon) open(now int64) {
	device, err := d.config.Open(d.config.Device)
	if err != nil {
		d.retryAt = now + int64(retryInterval)
		d.fail(err)
		return
	}
	d.device, d.lastFeed, d.lastError = device, 0, ""
	d.timing = computeTiming(device.Timeout(), d.config.GuestStopTimeout, d.lease)
	d.shortestLease = ShortestSafeLease(device.Timeout(), d.config.GuestStopTimeout)
	d.config.Log.Info("watchdog armed", "device", d.config.Device, "timeout", device.Timeout(), "late", time.Duration(d.timing.late))
}

func (d *daemon) disarm(now int64) {
	if err := d.device.Disarm(); err != nil {
		d.retryAt = now + int64(retryInterval)
		d.fail(err)
	} else {
		d.config.Log.Info("watchdog disarmed", "device", d.config.Device)
	}
	d.device = nil
}

func (d *daemon) fail(err error) {
	if d.lastError != err.Error() {
		d.config.Log.Error("the watchdog does not work", "device", d.config.Device, "error", err)
	}
	d.lastError = err.Error()
}

// nextUpdateDelay returns how long to wait before calling updateDevice again if no event arrives.
func (d *daemon) nextUpdateDelay(now int64) time.Duration {
	until, _ := feedDeadline(d.guests, d.timing)
	at := now + d.feedInterval()
	if last := until - int64(finalFeedLead); last > now {
		at = min(at, last)
	}
	return time.Duration(at - now)
}

func (d *daemon) applyReport(r report) {
	if !r.gone {
		d.guests[r.id] = r.guestState
		return
	}
	delete(d.guests, r.id)
	for launch, id := range d.idByLaunch {
		if id == r.id {
			delete(d.idByLaunch, launch)
		}
	}
}

// addGuest starts monitoring a guard, unless the guard is already monitored.
func (d *daemon) addGuest(ctx context.Context, c *guard.Client) {
	if _, known := d.idByLaunch[c.LaunchConfig().ID]; known {
		_ = c.Close()
		return
	}
	d.serial++
	id := d.serial
	d.idByLaunch[c.LaunchConfig().ID] = id
	// Record the guest's lease now, so that it is enforced even if the guard hangs before the first
	// poll.
	d.guests[id] = stateOf(c.InitialStatus(), boottime.NowNS())
	d.tasks.Go(func() { d.monitorGuard(ctx, id, c) })
}

func (d *daemon) state() DaemonState {
	s := DaemonState{
		Device:               d.config.Device,
		Armed:                d.device != nil,
		Guests:               len(d.guests),
		Feeds:                d.feeds,
		Failure:              d.lastError,
		ShortestLeaseSeconds: d.shortestLease.Seconds(),
	}
	if d.device != nil {
		s.TimeoutSeconds, s.LateSeconds = float64(d.timing.timeout)/1e9, float64(d.timing.late)/1e9
		s.NoWayOut = !d.device.CanDisarm()
	}
	return s
}

// statusTimeout limits a status request. A healthy guard replies immediately.
const statusTimeout = 50 * time.Millisecond

// monitorGuard polls a guard until its QEMU has exited. If the guard is unresponsive or was killed,
// its last report stays in effect.
func (d *daemon) monitorGuard(ctx context.Context, id int, c *guard.Client) {
	defer c.Close()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
			timer.Reset(d.pollGuard(ctx, id, c))
		case <-c.QEMUExited():
			d.send(ctx, report{id: id, gone: true})
			return
		case <-ctx.Done():
			return
		}
	}
}

func (d *daemon) pollGuard(ctx context.Context, id int, c *guard.Client) time.Duration {
	statusCtx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	askedAt := boottime.NowNS()
	s, err := c.Status(statusCtx)
	if err != nil {
		if errors.Is(err, guard.ErrDetached) {
			return time.Second // the connection will not recover; just wait for QEMU to exit
		}
		return statusTimeout / 5
	}
	d.send(ctx, report{id: id, guestState: stateOf(s, askedAt)})
	return nextPollDelay(s, boottime.NowNS())
}

// stateOf extracts the lease deadline from a guard's status. If the guest is stopped, it also
// records at, the time of the status request.
func stateOf(s guard.Status, at int64) guestState {
	state := guestState{deadline: s.Deadline}
	if s.AllThreadsStopped || guard.IsProcessKilled(s.PID) {
		state.stoppedAt = at
	}
	return state
}

func (d *daemon) send(ctx context.Context, r report) {
	select {
	case d.reports <- r:
	case <-ctx.Done():
	}
}
