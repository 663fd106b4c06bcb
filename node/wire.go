package node

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/backup"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/metrics"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/run"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/web"
	"vmctl/snapshot"
	"vmctl/snapshot/checkpoint"
	"vmctl/snapshot/replica"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
)

// wireGuests builds the guest manager and the components that guests depend on.
func (n *Node) wireGuests(ctx context.Context) error {
	program, err := os.Executable()
	if err != nil {
		return fmt.Errorf("find this program: %w", err)
	}
	n.watchdog = cluster.New(cluster.Config{
		Device: n.config.Watchdog, Socket: filepath.Join(n.config.RuntimeDir, "watchdog.sock"), LogPath: filepath.Join(n.config.StateDir, "watchdog.log"),
		Program: program, Alarm: func(on bool, text string) { n.alarms.Set("watchdog", "", on, text) }, Lease: n.core.LeaseTime, Log: n.log,
	})
	place := vm.Place{Host: n.host, Runtime: n.config.RuntimeDir, RAMDir: n.config.RAMDir}
	if err := vm.TrialSweep(place); err != nil {
		n.log.Warn("cannot remove the test files of an earlier agent", "error", err)
	}
	installed := vm.NewInstalled(n.host.QEMU)
	n.starts = vm.NewStarts(place, installed)
	n.platform = vm.NewPlatform(program, guard.DetectLauncher(ctx), n.log)
	if n.platform.Tracking, err = trackingOf(n.config.DirtyTracking); err != nil {
		return err
	}
	n.platform.Jail, n.platform.JailPaths = n.config.Jail == nil || *n.config.Jail, n.config.JailPaths
	n.snapshots = snapshot.NewLocal(filepath.Join(n.config.StateDir, "snapshots"))
	runner := &run.Runner{
		Host: n.host, Platform: n.platform, Core: n.core, Journal: n.journal, Log: n.log,
		Cover: n.watchdog.Cover, UsedDisks: func(but string) []string { return n.guests.UsedDisks(but) },
	}
	host := &guest.Host{
		Name: n.config.Name, RAMDir: n.config.RAMDir, DB: n.db, Core: n.core, Planner: n.planner, Journal: n.journal, Alarms: n.alarms, Runner: runner,
		Down: n.down, Refusal: n.peer.Refusal, Snapshots: n.snapshots,
		Elsewhere: func(ctx context.Context, place string) (*snapshot.Shelf, error) { return n.backups.Shelf(ctx, place) },
		GoBack:    func(id string, before time.Time) { n.tasks.Go(func() { n.snapshotter.GoBack(ctx, id, before) }) },
		State: state.Host{
			Name: n.config.Name, Layout: n.layout, DB: n.db, Log: n.log, Written: n.exchange.Soon,
		},
		Standby: &replication.StandbyHost{
			Runner: runner, Journal: n.journal, RAMDir: n.config.RAMDir, Trials: replication.StandbyNewTrials(place, installed), Soon: n.exchange.Soon,
			Silent: func() time.Time { return n.contact.Silent(time.Now()) }, Heard: n.contact.Last,
			Leading: func() []string { said, _ := n.exchange.Said(); return said.Leading },
			Room:    func(g *state.Guest) int64 { return n.guests.RoomForImage(n.budget, g) },
			Find:    func(id string) *replication.StandbySide { return n.guests.Standby(id) },
			Dial:    n.members.Dial, Unmounted: disk.Unmounted, Inspect: n.core.Inspect,
		},
		Protect: &replication.Host{
			Runner: runner, DB: n.db, Journal: n.journal, Alarms: n.alarms, Peer: cluster.Link{Members: n.members, Exchange: n.exchange, Core: n.core},
			Trials: replication.NewTrials(installed), Place: place, Share: replica.NewShare(), Turns: checkpoint.NewTurns(),
			Room: func(g *state.Guest) int64 { return guest.Room(n.budget, g) }, Ends: func() bool { return n.guests.Ends() }, Late: n.config.Thresholds.Late,
		},
	}
	n.guests = guest.NewAll(host)
	return nil
}

// layout returns the file paths of the guest with the given ID.
func (n *Node) layout(id string) vm.Layout {
	return vm.NewLayout(n.config.StateDir, n.config.RuntimeDir, n.config.RAMDir, id)
}

// wireServices builds the services behind the API.
func (n *Node) wireUsers() {
	space := &service.Space{Node: n.config.Name, StateDir: n.config.StateDir, Guests: n.guests, Heard: n.contact.Last}
	n.commands = &service.Commands{
		Space: space,
		Node:  n.config.Name, StateDir: n.config.StateDir, RAMDir: n.config.RAMDir, Host: n.host, Accel: n.settledAccelerator, Memory: n.memory, Budget: n.budget, KeptPolicy: n.kept,
		Starts: n.starts, Lacks: n.platform.Lacks,
		DB: n.db, Log: n.log, Journal: n.journal, Members: n.members, Exchange: n.exchange, Peer: n.peer, Self: n.self, Core: n.core,
		Planner: n.planner, Guests: n.guests, Describe: n.describe, PeerClient: n.peerClient,
	}
	n.snapshotter = &backup.Snapshots{Commands: service.Beside{Commands: n.commands}, Local: n.snapshots, QEMU: n.qemu,
		Peer: bothSnapshots{n}.peer(), Alarms: n.alarms,
	}
	n.backups = &backup.Backups{Commands: service.Beside{Commands: n.commands}, Snapshots: n.snapshotter, Alarms: n.alarms, Book: &backup.Book{DB: n.db, Soon: n.exchange.Soon}}
	n.commands.Backup = n.backups.Known
	n.migration = &service.Migration{Commands: n.commands}
	n.register = &service.Register{Commands: n.commands, Alarms: n.alarms}
	n.cluster = &service.Cluster{
		Node: n.config.Name, Log: n.log, Journal: n.journal, Alarms: n.alarms, Members: n.members, Exchange: n.exchange, Peer: n.peer, Self: n.self,
		Core: n.core, Guests: n.guests, Fence: n.config.Fence, Watchdog: n.watchdog.Device, Describe: n.describe, Hold: n.commands.Hold, Both: n.commands.Both, LoadCore: n.loadCore, PeerClient: n.peerClient,
	}
	n.commands.Cluster = n.cluster
	n.networks = &cluster.Networks{Dial: n.members.Dial, Log: n.log, Specs: func() (specs []vm.Spec) {
		for _, g := range n.guests.List() {
			if spec := g.Spec(); slices.ContainsFunc(spec.NICs, func(n vm.NIC) bool { return n.Network != "" }) {
				specs = append(specs, spec)
			}
		}
		return specs
	}}
	n.trail = trailOf(n)
	n.console = consoleOf(n)
	n.balancing = &service.Balancing{Commands: n.commands, Agent: api.NewClient(n.Socket()), Alarms: n.alarms, Thresholds: n.config.Thresholds.Balance()}
	n.history = &metrics.Keeper{Path: filepath.Join(n.config.StateDir, "history.db"), Source: measuresOf(n), Log: n.log}
}

func consoleOf(n *Node) *web.Server {
	record := n.trail.Console
	host, _, _ := net.SplitHostPort(cmp.Or(n.config.Advertise, n.config.Listen))
	return &web.Server{
		Keys: web.New(n.db, n.exchange.Soon, record), Options: records.Settings[api.ConsoleOptions]{DB: n.db, Kind: "console"},
		Socket: n.Socket(), Dir: n.config.StateDir, Host: host, Record: record, Audit: n.trail, Alarm: func(on bool, text string) { n.alarms.Set("console", "", on, text) }, Log: n.log,
	}
}
