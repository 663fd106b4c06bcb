package cli

import (
	"cmp"
	"fmt"
	"log/slog"
	"path/filepath"
	"runtime"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/urfave/cli/v2"

	"vmctl/node"
	"vmctl/node/api"
	"vmctl/node/transport"
	"vmctl/node/version"
	"vmctl/vm/redact"
)

func nodeCommand() *cli.Command {
	return commandGroup("node", "list the nodes; run and manage the agent on this host",
		&cli.Command{
			Name: "run", Usage: "run the agent in the foreground; guests keep running when it stops",
			Description: "Settings in the config file are named like the flags, without the leading dashes:\n" +
				"   listen: 10.0.0.1:7440\n   accel: kvm\n\n" +
				"If the agent cannot start with the config file, it falls back to its last working settings and\n" +
				"raises the alarm \"configuration\". To check the file beforehand, run `vmctl doctor`.\n\n" +
				"The config file also lists the notification targets for events and alarms (notify); see\n" +
				"/usr/share/vmctl/vmctl.yaml.\n" +
				"Notifications that are pending when the agent or the host stops are sent after the next start,\n" +
				"as long as their events are still in the event log (20,000 events). After a crash,\n" +
				"notifications from the last 30 seconds may be delivered twice, with the same id.",
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "name", Usage: "`NAME` of this node; default: the host name"},
				&cli.StringFlag{Name: "state-dir", Value: defaultStateDir, Usage: "`DIR` for disks and the database"},
				&cli.StringFlag{Name: "runtime-dir", Value: defaultRuntimeDir, Usage: "`DIR` for sockets; keep the path short"},
				&cli.StringFlag{Name: "ram-dir", Usage: "`DIR` for guest memory; must be on a tmpfs; default: the agent mounts one at /dev/shm/vmctl-NAME"},
				&cli.StringFlag{
					Name:  "listen",
					Usage: "listen for other nodes on `ADDR:PORT`, or on several, best first and separated by commas; in a cluster, default :7440",
				},
				&cli.StringFlag{Name: "advertise", Usage: "advertise `ADDR:PORT`, or several, to other nodes instead of the --listen addresses"},
				&cli.StringFlag{Name: "heartbeat-only", Usage: "keep replication off the path `ADDR:PORT`, one of this node's advertised addresses"},
				&cli.StringFlag{Name: "accel", Value: "auto", Usage: "accelerator `NAME`: auto, kvm or tcg"},
				&cli.StringFlag{
					Name: "dirty-tracking", Value: "auto", EnvVars: []string{"VMCTL_DIRTY_TRACKING"},
					Usage: "dirty page tracking `METHOD` for checkpoints: auto, uffd-sync or hashing",
				},
				&cli.StringFlag{Name: "watchdog", Usage: "watchdog `DEVICE` that resets this host if a guest cannot be stopped on lease expiry; default: none"},
				&cli.BoolFlag{
					Name: "jail", Value: true, EnvVars: []string{"VMCTL_JAIL"},
					Usage: "sandbox each QEMU under its own user, with access to its own files only",
				},
				&cli.StringFlag{
					Name: "jail-paths", EnvVars: []string{"VMCTL_JAIL_PATHS"}, Usage: "extra `PATHS` visible in each QEMU sandbox, separated by colons",
				},
				&cli.StringFlag{Name: "metrics", Usage: "serve Prometheus metrics on `ADDRESS` or on a socket path; default: none"},
				&cli.StringFlag{
					Name: "guest-memory", Usage: "total memory `SIZE` for guests and replicas, excluding checkpoint copies; default: all host memory",
				},
				&cli.StringFlag{
					Name: "memory-reserve", Usage: "memory `SIZE` to keep free; checkpoints stop rather than use it; default: 5 % of RAM, 256M to 2G",
				},
				&cli.StringFlag{Name: "config", Usage: "YAML `FILE` with settings; flags override it"},
				&cli.BoolFlag{Name: "verbose", Usage: "enable debug logging", DisableDefaultText: true},
			},
			Action: nodeRun,
		},
		&cli.Command{Name: "ls", Usage: "list the nodes of the cluster", Action: nodeList},
		&cli.Command{Name: "status", Usage: "show this node, its alarms and its notification targets", Action: nodeStatus},
		&cli.Command{
			Name: "maintenance", Usage: "on: move this node's guests to other nodes; off: accept guests again", ArgsUsage: "on|off",
			Description: "Turn maintenance on before you work on this host. Guests with protection resume switch over to\n" +
				"their partners immediately. Guests with protection restart are live-migrated; only if that fails\n" +
				"are they shut down here and booted there. Unprotected and stopped guests are copied first and\n" +
				"then migrated. Guests that cannot be moved stay here and are listed with the reason. After\n" +
				"maintenance, only guests with --failback when-synced return automatically; 'off --failback'\n" +
				"migrates all of them back.\n\n" +
				"Maintenance stays on across reboots. While this node is down, the others report \"protection is\n" +
				"reduced\" instead of raising an alarm. No guest can be migrated to, created on or started on a\n" +
				"node in maintenance. The exception is a failure of another node: this node then takes over the\n" +
				"guests whose replicas it has.\n\n" +
				"With --replicas, those replicas move to other nodes too, so that all guests stay protected while\n" +
				"this host is off. That needs a third node, and copies their disks.",
			Flags: []cli.Flag{
				switchFlag("replicas", "also move the replicas on this node to other nodes"),
				switchFlag("failback", "with off: migrate the guests back that this node had before"),
			},
			Action: nodeMaintenance,
		},
		&cli.Command{
			Name: "shutdown", Usage: "migrate or stop this node's guests, then stop the agent",
			Description: "Run this command before you power off a host without systemd. With systemd, vmctl does the same\n" +
				"automatically when the host shuts down or reboots.\n" +
				"\n" +
				"Protected guests move to their partners, and other guests move if they can be copied in time.\n" +
				"The rest are shut down, or killed if they ignore that. They start again with the agent.\n" +
				"If there is a third node, the replicas on this one move too, as far as the time allows.",
			Action: nodeShutdown,
		},
		&cli.Command{
			Name: "notify-test", Usage: "send a test notification to every target of this node",
			Action: nodeNotifyTest,
		},
	)
}

// extraProcs is added to GOMAXPROCS, so that messages from QEMU and other nodes are still handled
// promptly while one thread per CPU scans guest memory.
const extraProcs = 2

func nodeRun(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	defer func() { _, _ = daemon.SdNotify(false, daemon.SdNotifyStopping) }()
	runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + extraProcs)
	if err := node.DisableCoreDumps(); err != nil {
		logger(c).Warn("cannot disable core dumps, which may hold keys and guests' data", "error", err)
	}
	complete := func(config *node.Config) { applyNodeFlags(c, config) }
	ready := func(n *node.Node) {
		_, _ = daemon.SdNotify(false, daemon.SdNotifyReady+"\nSTATUS=serving as "+n.Name())
		logger(c).Info("agent is ready", "name", n.Name(), "socket", n.APISocketPath())
		feedSystemdWatchdog(c, n)
	}
	if file := c.String("config"); file != "" {
		return node.RunWithConfigFile(c.Context, file, complete, ready)
	}
	var config node.Config
	complete(&config)
	return node.Run(c.Context, config, ready)
}

// feedSystemdWatchdog sends keep-alives to systemd's service watchdog as long as the agent's lease
// protocol responds.
func feedSystemdWatchdog(c *cli.Context, n *node.Node) {
	interval, err := daemon.SdWatchdogEnabled(false)
	if err != nil || interval == 0 {
		return
	}
	go func() { // ends when the process context is cancelled
		ticker := time.NewTicker(interval / 3)
		defer ticker.Stop()
		for {
			select {
			case <-c.Context.Done():
				return
			case <-ticker.C:
			}
			if n.IsLeaseProtocolResponsive(c.Context, interval/3) {
				_, _ = daemon.SdNotify(false, daemon.SdNotifyWatchdog)
			}
		}
	}()
}

// applyNodeFlags overrides the config file's settings with the flags that were given, and fills
// unset settings with the flags' defaults.
func applyNodeFlags(c *cli.Context, config *node.Config) {
	for name, field := range map[string]*string{
		"name": &config.Name, "state-dir": &config.StateDir, "runtime-dir": &config.RuntimeDir, "ram-dir": &config.RAMDir,
		"accel": &config.Accel, "watchdog": &config.Watchdog, "guest-memory": &config.GuestMemory,
		"memory-reserve": &config.MemoryReserve, "metrics": &config.Metrics, "dirty-tracking": &config.DirtyTracking,
	} {
		if c.IsSet(name) || *field == "" {
			*field = c.String(name)
		}
	}
	for name, field := range map[string]*transport.AddrList{"listen": &config.Listen, "advertise": &config.Advertise, "heartbeat-only": &config.HeartbeatOnly} {
		if c.IsSet(name) {
			*field = transport.AddrList(c.String(name))
		}
	}
	if c.IsSet("jail") {
		config.Jail = new(c.Bool("jail"))
	}
	config.JailPaths = append(config.JailPaths, filepath.SplitList(c.String("jail-paths"))...)
	if c.IsSet("verbose") {
		config.Verbose = c.Bool("verbose")
	}
	config.Version, config.Log = version.String(), newLogger(c, config.Verbose)
}

// logger returns a logger that writes text to standard error. Lines carry a timestamp: the journal
// adds its own, but a terminal or a file does not.
func logger(c *cli.Context) *slog.Logger { return newLogger(c, c.Bool("verbose")) }

func newLogger(c *cli.Context, verbose bool) *slog.Logger {
	level := slog.LevelInfo
	if verbose {
		level = slog.LevelDebug
	}
	return slog.New(slog.NewTextHandler(c.App.ErrWriter, &slog.HandlerOptions{Level: level, ReplaceAttr: redactLogAttr}))
}

// redactLogAttr removes secrets from a log attribute.
func redactLogAttr(_ []string, a slog.Attr) slog.Attr {
	switch value := a.Value.Any().(type) {
	case string:
		return slog.String(a.Key, redact.Text(value))
	case error:
		return slog.String(a.Key, redact.Text(fmt.Sprint(value)))
	}
	return a
}

func nodeStatus(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	status, err := agentClient(c).Status(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, status.Node, func(w *tabwriter.Writer) { printNode(w, status.Node) })
}

func printNode(w *tabwriter.Writer, n api.Node) {
	fmt.Fprintf(w, "name\t%s\nversion\t%s\nprocess\t%d, since %s\n", n.Name, n.Version, n.PID, n.Started.Local().Format(time.DateTime))
	listens := ifElse(n.Listen != "", cmp.Or(strings.Join(n.ListenAddrs, ", "), n.Listen), "no: other nodes cannot reach this one (see --listen)")
	fmt.Fprintf(w, "listens\t%s\naccelerator\t%s\nQEMU\t%s\n", listens, n.Accel, n.QEMU)
	fmt.Fprintf(w, "host\t%s, %s\n", pluralize(n.CPUs, "CPU"), formatBytes(n.MemoryBytes))
	fmt.Fprintf(w, "guests\t%d\nmaintenance\t%s\n", n.Guests, ifElse(n.Maintenance, "on", "off"))
	for _, uplink := range n.Uplinks {
		fmt.Fprintf(w, "uplink\t%s: %s\n", uplink.Bridge, ifElse(uplink.Up, "up", "LOST, "+uplink.Reason))
	}
	for _, alarm := range n.Alarms {
		fmt.Fprintf(w, "alarm\t%s: %s\n", strings.TrimSpace(alarm.Kind+" "+alarm.VM), alarm.Text)
	}
	for _, t := range n.Notify {
		fmt.Fprintf(w, "notifies\t%s\n", notifyText(t))
	}
}

// notifyText formats the delivery status of a notification target.
func notifyText(t api.NotifyTarget) string {
	text := fmt.Sprintf("%s: %d delivered", t.Target, t.Delivered)
	if t.Waiting > 0 {
		text += fmt.Sprintf(", %d WAITING", t.Waiting)
	}
	if t.Lost > 0 {
		text += fmt.Sprintf(", %d LOST", t.Lost)
	}
	if t.Failing != nil {
		text += ", failing since " + t.Failing.Local().Format(time.DateTime)
	}
	if t.Error != "" {
		text += ": " + t.Error
	}
	return text
}

func nodeNotifyTest(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	tests, err := agentClient(c).NotifyTest(c.Context)
	if err != nil {
		return err
	}
	err = printResult(c, tests, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, "TARGET\tRESULT\tTOOK")
		for _, t := range tests {
			fmt.Fprintf(w, "%s\t%s\t%.0f ms\n", t.Target, ifElse(t.OK, "delivered", "FAILED: "+t.Error), t.Millis)
		}
	})
	if err != nil {
		return err
	}
	failed := 0
	for _, t := range tests {
		if !t.OK {
			failed++
		}
	}
	if failed > 0 {
		return api.Errorf(api.Failed, "node notify-test: %d of %s failed", failed, pluralize(len(tests), "target")).
			WithHint("The list shows each reason. Change the targets under `notify` in the config file.")
	}
	return nil
}
