package status

import (
	"context"
	"os"
	"sync/atomic"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/service"
	"vmctl/node/service/hardware"
	"vmctl/node/service/membership"
	"vmctl/node/service/storage"
	"vmctl/node/service/uplinks"
)

// Console is the web console.
type Console interface {
	// Status returns nil while the console is off.
	Status() *api.ConsoleStatus
}

// Host describes this host and its agent.
type Host struct {
	service.Base
	version  string
	listener *cluster.Listener
	console  Console
	notifier *events.Notifier
	watchdog membership.Watchdog
	hardware *hardware.Service
	storage  *storage.Service
	uplinks  *uplinks.Advisor

	obstacles atomic.Pointer[cluster.FailoverObstacles] // as WatchProtection last found them
}

// NewHost returns a Host.
func NewHost(base service.Base, version string, listener *cluster.Listener, console Console, notifier *events.Notifier, watchdog membership.Watchdog,
	hardware *hardware.Service, storage *storage.Service, uplinks *uplinks.Advisor,
) *Host {
	return &Host{
		Base: base, version: version, listener: listener, console: console, notifier: notifier, watchdog: watchdog, hardware: hardware,
		storage: storage, uplinks: uplinks,
	}
}

// notifyTargets returns the delivery status of each notification target.
func (h *Host) notifyTargets() []api.NotifyTarget {
	var list []api.NotifyTarget
	for _, s := range h.notifier.TargetStatuses() {
		t := api.NotifyTarget{Target: s.Target, Delivered: s.Delivered, Waiting: s.Waiting, Lost: s.Lost}
		if !s.FailingSince.IsZero() {
			t.Failing = &api.Time{Time: s.FailingSince}
		}
		if s.LastError != nil {
			t.Error = s.LastError.Error()
		}
		list = append(list, t)
	}
	return list
}

// NotifyTest sends a test event to every notification target.
func (h *Host) NotifyTest(ctx context.Context) ([]api.NotifyTest, error) {
	if len(h.notifier.TargetStatuses()) == 0 {
		return nil, api.Errorf(api.Conflict, "send a test notification: this host has no target").
			WithHint("Add a webhook, a program or the system log under `notify` in the config file, then run `systemctl restart vmctl` (guests keep running).")
	}
	list := []api.NotifyTest{}
	for _, r := range h.notifier.SendTestNotification(ctx, events.Event{
		Kind: "notify-test", Severity: events.Info, Node: h.Node, Message: "this is a test notification from node " + h.Node,
	}) {
		test := api.NotifyTest{Target: r.Target, OK: r.Err == nil, Millis: service.Milliseconds(r.Took)}
		if r.Err != nil {
			test.Error = r.Err.Error()
		}
		list = append(list, test)
	}
	return list, nil
}

// Advertise adds this agent's version and the state of its guests, to the node's info.
func (h *Host) Advertise(info *cluster.NodeInfo) {
	info.Version, info.FailoverObstacles = h.version, h.failoverObstacles()
	info.Alarm, _ = h.Alarms.MigrationBlockers()
	if console := h.console.Status(); console != nil {
		info.Console = &cluster.ConsoleInfo{URL: console.URL, Expires: console.CertificateExpires.Time, KeyPin: console.KeyPin}
	}
	info.Running, info.MissingPrerequisites = []string{}, map[string]string{}
	info.Standbys, info.Fallbacks = map[string]records.StandbyStatus{}, map[string]records.ReplicaRecoveryPoint{}
	for _, g := range h.Guests.List() {
		if g.IsRunning() {
			info.Running = append(info.Running, g.ID)
		}
		now := g.State()
		if now.MissingHostPrerequisites() != "" && !now.IsOwner() {
			info.MissingPrerequisites[g.ID] = now.MissingHostPrerequisites()
		}
		if now.LocalState().Seed {
			info.Seeds = append(info.Seeds, g.ID)
		}
		if s, ok := replication.StandbyStatus(&now); ok {
			info.Standbys[g.ID] = s
		}
		if f, ok := replication.LastConsistentState(&now); ok {
			info.Fallbacks[g.ID] = f
		}
	}
}

func (h *Host) failoverObstacles() (obstacles cluster.FailoverObstacles) {
	if found := h.obstacles.Load(); found != nil {
		return *found
	}
	return obstacles
}

// describe returns the node's status for the API.
func (h *Host) describe() api.Node {
	own := 0
	for _, g := range h.Guests.List() {
		if g.IsOwner() {
			own++
		}
	}
	addrs, host := h.listener.Addrs(), h.hardware.Host
	return api.Node{
		Name: h.Node, Version: h.version, PID: os.Getpid(), Started: api.Time{Time: h.Peers.AgentStarted()},
		Listen: addrs.First(), ListenAddrs: addrs.Addrs(), Console: h.console.Status(),
		Accel: h.hardware.Accel(), QEMU: h.hardware.QEMUVersion, CPUs: host.CPUs, MemoryBytes: int64(host.Memory),
		Uplinks: h.uplinks.View(), Pools: h.storage.LocalPools(), DisksOutsidePools: h.storage.DisksOutsidePools(),
		Maintenance: h.Self.InMaintenance(), Guests: own, Alarms: h.Alarms.List(), Notify: h.notifyTargets(),
		Watchdog: h.watchdog.DevicePath(context.Background()), WatchdogLeaseSeconds: h.watchdog.MinSafeLeaseDuration().Seconds(),
	}
}

// DescribeMember adds this node's versions and console to its entry in the list of members.
func (h *Host) DescribeMember(member *api.Member) {
	member.Version, member.QEMU, member.Console = h.version, h.hardware.QEMUVersion, h.console.Status()
}
