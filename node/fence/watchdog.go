package fence

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/vm/guard"
	"vmctl/vm/wait"
	"vmctl/vm/watchdog"
)

const (
	// feederRetryInterval is the delay before the next attempt to reach or start the feeder, the
	// separate process that feeds the watchdog device.
	feederRetryInterval = 500 * time.Millisecond
	// feederPollInterval is how often the state of the process that feeds the watchdog device is
	// polled.
	feederPollInterval = time.Second
	// MinWatchdogLease is the shortest lease duration with which vmctl arms the hardware watchdog.
	// With a shorter lease, even a watchdog timeout of 1 s would reset a hung host only after the
	// partners had taken over its guests.
	MinWatchdogLease = 1500 * time.Millisecond
	// feederStartTimeout is how long the process that feeds the watchdog device may take to answer
	// after its start.
	feederStartTimeout = 5 * time.Second
)

// Watchdog is the agent's side of the host's hardware watchdog. A separate process, the feeder,
// feeds the device and monitors the guards, the processes that supervise each QEMU. Watchdog starts
// the feeder, registers the guards with it and polls its state.
type Watchdog struct {
	config  WatchdogConfig
	session guard.SetsidLauncher

	mu       sync.Mutex
	guards   map[string]string // maps the ID of a guard's launch to the guard's configuration file
	minLease time.Duration     // shortest lease for which the watchdog resets the host in time, as the feeder reports it; 0 if unknown
	kick     chan struct{}     // capacity 1
}

// WatchdogConfig selects the watchdog device and configures the feeder, the process that feeds it.
type WatchdogConfig struct {
	Device          string // empty disables the watchdog
	Socket          string // control socket of the process that feeds the device
	LogPath         string
	VmctlBinaryPath string // path of the vmctl binary
	Alarm           func(on bool, text string)
	LeaseDuration   func() time.Duration // returns the current lease duration
	Log             *slog.Logger
}

// HostWatchdog is what an agent needs of a Watchdog.
type HostWatchdog interface {
	Run(context.Context)
	WatchGuard(guard.LaunchConfig) (unwatch func())
	DevicePath(context.Context) string
	MinSafeLeaseDuration() time.Duration
}

// NewWatchdog returns a Watchdog with no guards registered.
func NewWatchdog(config WatchdogConfig) *Watchdog {
	return &Watchdog{config: config, guards: map[string]string{}, kick: make(chan struct{}, 1)}
}

// WatchGuard asks the watchdog process to monitor a guest's guard, the supervisor of its QEMU.
// Calling unwatch withdraws the request, but a watchdog process that already monitors the guard
// continues to do so until the guest has exited.
func (a *Watchdog) WatchGuard(guardLaunch guard.LaunchConfig) (unwatch func()) {
	a.mu.Lock()
	a.guards[guardLaunch.ID] = guardLaunch.ConfigPath
	a.mu.Unlock()
	select {
	case a.kick <- struct{}{}:
	default:
	}
	return func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		delete(a.guards, guardLaunch.ID)
	}
}

// DevicePath returns the watchdog device that may reset this host, or "" if there is none. Normally
// that is the configured device. If none is configured, a feeder process from before the agent's
// restart may still keep a device armed.
func (a *Watchdog) DevicePath(ctx context.Context) string {
	if a.config.Device != "" {
		return a.config.Device
	}
	return a.inherited(ctx).Device
}

// inherited returns the state of the watchdog process that a previous agent left running for its
// guests, or the zero State if there is none.
func (a *Watchdog) inherited(ctx context.Context) watchdog.DaemonState {
	client, err := watchdog.Dial(ctx, a.config.Socket)
	if err != nil {
		return watchdog.DaemonState{}
	}
	defer client.Close()
	if state, err := client.State(ctx); err == nil && (state.Guests > 0 || state.Armed) {
		return state
	}
	return watchdog.DaemonState{}
}

// MinSafeLeaseDuration returns the shortest lease duration with which the watchdog still resets a
// hung host before other nodes start its guests. It returns 0 without a watchdog. The value may rise
// when the device is armed for the first time.
func (a *Watchdog) MinSafeLeaseDuration() time.Duration {
	// No watchdog is configured, but a feeder process from before the agent's restart may still
	// run. It would not learn of a shorter lease and would reset a healthy host, so its limit still
	// applies.
	if a.config.Device == "" {
		return seconds(a.inherited(context.Background()).ShortestLeaseSeconds)
	}
	declared := watchdog.ShortestSafeLease(watchdog.InspectDevice(a.config.Device).MinTimeout, ha.DefaultLeaseTiming().MaxGuestStopTime)
	a.mu.Lock()
	defer a.mu.Unlock()
	return max(a.minLease, declared)
}

func seconds(s float64) time.Duration {
	return time.Duration(s * float64(time.Second)).Round(time.Millisecond)
}

func (a *Watchdog) watchedGuards() map[string]string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return maps.Clone(a.guards)
}

// Run keeps the process that feeds the watchdog device running until ctx is done. That process
// outlives this agent.
func (a *Watchdog) Run(ctx context.Context) {
	if a.config.Device == "" {
		return
	}
	for ctx.Err() == nil {
		if lease := a.config.LeaseDuration(); lease < MinWatchdogLease {
			a.config.Alarm(true, fmt.Sprintf("the watchdog %s is not active: it needs leases of at least %v, and they last %v "+
				"(see `vmctl ha timing`). Guests run without it",
				a.config.Device, MinWatchdogLease, lease))
			wait.Sleep(ctx, feederRetryInterval)
			continue
		}
		client, err := a.connect(ctx)
		if err != nil {
			if ctx.Err() == nil {
				a.config.Alarm(true, fmt.Sprintf("the watchdog %s is not active: %v. Guests run without it", a.config.Device, err))
				wait.Sleep(ctx, feederRetryInterval)
			}
			continue
		}
		if err := a.superviseFeeder(ctx, client); err != nil && ctx.Err() == nil {
			a.config.Log.Warn("the process that feeds the watchdog is lost; starting another one", "error", err)
		}
		_ = client.Close()
	}
}

// connect connects to the process that feeds the watchdog device, and starts it if it is not
// running.
func (a *Watchdog) connect(ctx context.Context) (*watchdog.Client, error) {
	if client, err := watchdog.Dial(ctx, a.config.Socket); err == nil {
		return client, nil
	}
	exited, err := a.session.StartDetached(a.config.LogPath, a.config.VmctlBinaryPath, "watchdog", a.config.Device, a.config.Socket)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, feederStartTimeout)
	defer cancel()
	for {
		client, err := watchdog.Dial(ctx, a.config.Socket)
		if err == nil {
			return client, nil
		}
		select {
		case <-exited:
			return nil, fmt.Errorf("the process that feeds it has stopped; see %s", a.config.LogPath)
		case <-ctx.Done():
			return nil, err
		case <-time.After(5 * time.Millisecond):
		}
	}
}

// superviseFeeder registers each guest's guard with the process that feeds the watchdog device. It
// then polls that process's state and updates the watchdog alarm.
func (a *Watchdog) superviseFeeder(ctx context.Context, client *watchdog.Client) error {
	ticker := time.NewTicker(feederPollInterval)
	defer ticker.Stop()
	registered := map[string]bool{}
	for a.config.LeaseDuration() >= MinWatchdogLease {
		refused := ""
		for id, config := range a.watchedGuards() {
			if registered[id] {
				continue
			}
			state, err := client.WatchGuard(ctx, config)
			if err != nil {
				return err
			}
			if registered[id] = state.Refused == ""; !registered[id] {
				refused = state.Refused
			}
		}
		state, err := client.SetLeaseDuration(ctx, a.config.LeaseDuration())
		if err != nil {
			return err
		}
		a.mu.Lock()
		a.minLease = max(a.minLease, seconds(state.ShortestLeaseSeconds))
		a.mu.Unlock()
		text := a.alarmText(state, refused)
		a.config.Alarm(text != "", text)
		select {
		case <-a.kick:
		case <-ticker.C:
		case <-client.Disconnected():
			return watchdog.ErrGone
		case <-ctx.Done():
			return nil
		}
	}
	return nil
}

// leaseAdvice returns advice for an alarm text: the command that sets the given lease duration, or
// to use another watchdog device if no lease can be that long.
func leaseAdvice(lease time.Duration) string {
	if lease > ha.MaxLease {
		return "No lease lasts that long: use another device"
	}
	return fmt.Sprintf("Run `vmctl ha timing %v`", lease)
}

// alarmText describes what is wrong with the watchdog, or returns "" if it works.
func (a *Watchdog) alarmText(s watchdog.DaemonState, refused string) string {
	_, missing := os.Stat(a.config.Device) // only stat the device, because opening it would arm it
	switch {
	case missing != nil && !s.Armed:
		return fmt.Sprintf("there is no watchdog %s (%v). Load its driver (see `vmctl doctor`). Guests run without it", a.config.Device, missing)
	case s.Device != a.config.Device:
		return fmt.Sprintf("vmctl still uses the watchdog %s, not %s, until the guests that started with it have stopped", s.Device, a.config.Device)
	case s.Failure != "":
		return fmt.Sprintf("the watchdog %s does not work: %s. Guests run without it", a.config.Device, s.Failure)
	case refused != "":
		return fmt.Sprintf("one guest runs without the watchdog: %s", refused)
	case a.config.LeaseDuration() < a.MinSafeLeaseDuration():
		return fmt.Sprintf("the watchdog %s would reset this host too late for a safe failover: "+
			"its shortest timeout needs leases of at least %v, and they last %v. %s",
			a.config.Device, a.MinSafeLeaseDuration(), a.config.LeaseDuration(), leaseAdvice(a.MinSafeLeaseDuration()))
	case s.LateSeconds > 0: // only the watchdog process of an earlier release reports this
		return fmt.Sprintf("the watchdog %s has a shortest timeout of %.0f s: it would reset this host %.2f s too late for a safe failover, "+
			"until the guests that started with the earlier vmctl have stopped and the agent was restarted",
			a.config.Device, s.TimeoutSeconds, s.LateSeconds)
	}
	return ""
}
