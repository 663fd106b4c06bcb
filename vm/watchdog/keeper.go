package watchdog

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"vmctl/vm/guard"
)

// retryInterval is the delay before the device is opened again after a failure.
const openAgain = time.Second

// finalFeedLead is how long before the feeding deadline the device is fed one last time.
const lastMoment = 2 * time.Millisecond

// Config configures the watchdog daemon.
type Config struct {
	Device string
	Socket string        // socket on which the daemon serves agents
	Stop   time.Duration // D, the time that a failover allows for stopping a guest
	Open   func(path string) (Device, error)
	Log    *slog.Logger
}

// daemon feeds the watchdog device. Only the goroutine that executes run may access its fields,
// except for the channels.
type keeper struct {
	config  Config
	tasks   sync.WaitGroup
	reports chan report
	added   chan *guard.Client
	asked   chan chan State
	leases  chan time.Duration
	agents  chan int // +1 when an agent connects, -1 when it disconnects

	guests map[int]watched
	launch map[string]int // guest IDs by launch ID
	serial int
	joined int // number of connected agents

	device   Device
	lease    time.Duration // last duration reported by an agent, or 0
	timing   timing
	shortest time.Duration // shortest lease the device supports; 0 until it is opened
	fed      int64         // time of the last feed, or 0
	feeds    uint64
	failed   string
	retry    int64 // earliest time to open the device again
}

// report carries a guard's latest status, or the news that its QEMU has exited.
type report struct {
	id   int
	gone bool
	watched
}

func newKeeper(c Config) *keeper {
	return &keeper{
		config: c, reports: make(chan report), added: make(chan *guard.Client), asked: make(chan chan State), agents: make(chan int), leases: make(chan time.Duration),
		guests: map[int]watched{}, launch: map[string]int{},
		// Assume a 1 s timeout until the device reports its own.
		timing: timingOf(time.Second, c.Stop, 0),
	}
}

// run manages the device until no guest is monitored and either stop is closed or no agent is
// connected. The device is disarmed before run returns.
func (k *keeper) run(ctx context.Context, stop <-chan struct{}) {
	wake := time.NewTimer(0)
	defer wake.Stop()
	stopping := false
	patience := time.After(openAgain) // how long to wait for the first agent
	for waiting := true; ; {
		k.act(guard.Now())
		if len(k.guests) == 0 && k.device == nil && (stopping || k.joined == 0 && !waiting) {
			return
		}
		wake.Reset(k.next(guard.Now()))
		select {
		case r := <-k.reports:
			k.take(r)
		case c := <-k.added:
			k.add(ctx, c)
		case answer := <-k.asked:
			answer <- k.state()
		case k.lease = <-k.leases:
			k.timing = timingOf(time.Duration(k.timing.timeout), k.config.Stop, k.lease)
		case n := <-k.agents:
			k.joined += n
			waiting = false
		case <-patience:
			waiting = false
		case <-stop:
			stop, stopping = nil, true
		case <-wake.C:
		}
	}
}

// updateDevice arms, feeds or disarms the device as the guests' deadlines require.
func (k *keeper) act(now int64) {
	until, leased := fedUntil(k.guests, k.timing)
	switch {
	case k.device == nil && (!leased || now > until || now < k.retry || !mayArm(k.guests, k.timing, now)):
		return
	case k.device == nil:
		k.open(now)
	case !leased && k.device.CanDisarm():
		k.disarm(now)
		return
	}
	due := now >= k.fed+k.interval() || now >= until-int64(lastMoment) && k.fed < until-int64(lastMoment)
	if k.device == nil || now > until || !due {
		return
	}
	if err := k.device.Feed(); err != nil {
		k.fail(err)
		return
	}
	k.fed, k.failed = now, ""
	k.feeds++
}

func (k *keeper) interval() int64 { return k.timing.timeout / 5 }

func (k *keeper) open(now int64) {
	device, err := k.config.Open(k.config.Device)
	if err != nil {
		k.retry = now + int64(openAgain)
		k.fail(err)
		return
	}
	k.device, k.fed, k.failed = device, 0, ""
	k.timing = timingOf(device.Timeout(), k.config.Stop, k.lease)
	k.shortest = ShortestLease(device.Timeout(), k.config.Stop)
	k.config.Log.Info("watchdog armed", "device", k.config.Device, "timeout", device.Timeout(), "late", time.Duration(k.timing.late))
}

func (k *keeper) disarm(now int64) {
	if err := k.device.Disarm(); err != nil {
		k.retry = now + int64(openAgain)
		k.fail(err)
	} else {
		k.config.Log.Info("watchdog disarmed", "device", k.config.Device)
	}
	k.device = nil
}

func (k *keeper) fail(err error) {
	if k.failed != err.Error() {
		k.config.Log.Error("the watchdog does not work", "device", k.config.Device, "error", err)
	}
	k.failed = err.Error()
}

// nextUpdateDelay returns how long to wait before calling updateDevice again if no event arrives.
func (k *keeper) next(now int64) time.Duration {
	until, _ := fedUntil(k.guests, k.timing)
	at := now + k.interval()
	if last := until - int64(lastMoment); last > now {
		at = min(at, last)
	}
	return time.Duration(at - now)
}

func (k *keeper) take(r report) {
	if !r.gone {
		k.guests[r.id] = r.watched
		return
	}
	delete(k.guests, r.id)
	for launch, id := range k.launch {
		if id == r.id {
			delete(k.launch, launch)
		}
	}
}

// addGuest starts monitoring a guard, unless the guard is already monitored.
func (k *keeper) add(ctx context.Context, c *guard.Client) {
	if _, known := k.launch[c.Launch().ID]; known {
		_ = c.Close()
		return
	}
	k.serial++
	id := k.serial
	k.launch[c.Launch().ID] = id
	k.guests[id] = watched{deadline: guard.Forever} // placeholder until the first report
	k.tasks.Go(func() { k.follow(ctx, id, c) })
}

func (k *keeper) state() State {
	s := State{Device: k.config.Device, Armed: k.device != nil, Guests: len(k.guests), Feeds: k.feeds, Failure: k.failed, ShortestLeaseSeconds: k.shortest.Seconds()}
	if k.device != nil {
		s.TimeoutSeconds, s.LateSeconds = float64(k.timing.timeout)/1e9, float64(k.timing.late)/1e9
		s.NoWayOut = !k.device.CanDisarm()
	}
	return s
}
