package cli

import (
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
	"vmctl/vm/redact"
)

func nodeCommand() *cli.Command {
	return commandGroup("node", "run and control the agent of this host",
		&cli.Command{
			Name: "run", Usage: "run the agent in the foreground; guests keep running when it stops",
			Description: "The settings in the config file have the names of the flags without the dashes, such as\n" +
				"   listen: 10.0.0.1:7440\n   accel: kvm\n\n" +
				"If the agent cannot start with the config file, it uses the settings that it last started with, and raises the\n" +
				"alarm \"configuration\". To check the file first, run `vmctl doctor`.\n\n" +
				"The config file also says who is notified of events and alarms (notify); see the example\n" +
				"/usr/share/vmctl/vmctl.yaml.\n" +
				"If the agent or the host stops first, the next agent sends the missing notifications, as long as their events\n" +
				"are in the log (20,000 events). After a crash, notifications of the last half minute may arrive twice, with\n" +
				"the same id.\n\n" +
				"Examples:\n   vmctl node run --listen 10.0.0.1:7440\n" +
				"   vmctl node run --name b --listen 127.0.0.1:7450 --state-dir /tmp/b --runtime-dir /tmp/b/run",
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "name", Usage: "`NAME` of this node; default: the host name"},
				&cli.StringFlag{Name: "state-dir", Value: defaultStateDir, Usage: "`DIR` for disks and the database"},
				&cli.StringFlag{Name: "runtime-dir", Value: defaultRuntimeDir, Usage: "`DIR` for sockets; keep the path short"},
				&cli.StringFlag{Name: "ram-dir", Usage: "`DIR` for the memory of guests; must be on a tmpfs; default: a tmpfs that the agent mounts at /dev/shm/vmctl-NAME"},
				&cli.StringFlag{Name: "listen", Usage: "listen for the peer on `ADDR:PORT`; without it, this node cannot have a peer"},
				&cli.StringFlag{Name: "advertise", Usage: "tell the peer to use `ADDR:PORT` instead of the address of --listen"},
				&cli.StringFlag{Name: "accel", Value: "auto", Usage: "accelerator `NAME`: auto, kvm or tcg"},
				&cli.StringFlag{Name: "dirty-tracking", Value: "auto", EnvVars: []string{"VMCTL_DIRTY_TRACKING"}, Usage: "`METHOD` by which checkpoints find dirty pages: auto, uffd-sync or hashing"},
				&cli.StringFlag{Name: "watchdog", Usage: "watchdog `DEVICE` that resets this host if a guest cannot be stopped when its lease ends; default: none"},
				&cli.BoolFlag{Name: "jail", Value: true, EnvVars: []string{"VMCTL_JAIL"}, Usage: "run each QEMU as a user of its own, who sees only its files"},
				&cli.StringFlag{Name: "jail-paths", EnvVars: []string{"VMCTL_JAIL_PATHS"}, Usage: "more `PATHS` that each QEMU sees, separated by colons"},
				&cli.StringFlag{Name: "metrics", Usage: "`ADDRESS`, or path of a socket, where a Prometheus server asks; default: none"},
				&cli.StringFlag{Name: "guest-memory", Usage: "maximum memory `SIZE` for guests and replicas; copies made for checkpoints do not count; default: all memory of the host"},
				&cli.StringFlag{Name: "memory-reserve", Usage: "memory `SIZE` to keep free: vmctl stops checkpoints before it uses this memory; default: 5 % of the host's, 256M to 2G"},
				&cli.StringFlag{Name: "config", Usage: "YAML `FILE` with settings; flags override it"},
				&cli.BoolFlag{Name: "verbose", Usage: "log more details", DisableDefaultText: true},
			},
			Action: nodeRun,
		},
		&cli.Command{Name: "status", Usage: "show this node, its alarms and its notification targets", Action: nodeStatus},
		&cli.Command{
			Name: "maintenance", Usage: "on: move the guests of this node to the peer; off: accept guests again", ArgsUsage: "on|off",
			Description: "Switch maintenance on before you work on this host. A guest with protection resume continues on the peer at once.\n" +
				"A guest with protection restart is shut down here and booted there. Guests without protection, and stopped ones,\n" +
				"are copied and then moved. What cannot be moved stays here; the command lists it with the reason. After\n" +
				"maintenance, only guests with --failback when-synced return automatically.\n\n" +
				"Maintenance stays on after a reboot. The peer knows about it: while this node is away, the peer shows\n" +
				"\"protection is reduced\" instead of an alarm. No guest can be moved to, created on or started on a node in\n" +
				"maintenance. One exception: if the peer dies, this node takes over the guests that it can, because no other\n" +
				"node could.",
			Action: nodeMaintenance,
		},
		&cli.Command{
			Name: "shutdown", Usage: "move or stop the guests of this node, then stop the agent",
			Description: "Use this command before you switch off a host without systemd. With systemd, vmctl does the same automatically\n" +
				"when the host shuts down or reboots. Protected guests continue on the peer, and so do others that can be copied\n" +
				"in time. The rest is asked to shut down, and killed after a minute. They start again with the next agent.",
			Action: nodeShutdown,
		},
		&cli.Command{
			Name: "notify-test", Usage: "send a test notification to every target in the config file",
			Action: nodeNotifyTest,
		},
	)
}

// extraProcs is added to GOMAXPROCS, so that messages from QEMU and the peer are still handled
// promptly while one thread per CPU scans guest memory.
const extraProcs = 2

func nodeRun(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	defer func() { _, _ = daemon.SdNotify(false, daemon.SdNotifyStopping) }()
	runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + extraProcs)
	complete := func(config *node.Config) { applyNodeFlags(c, config) }
	ready := func(n *node.Node) {
		_, _ = daemon.SdNotify(false, daemon.SdNotifyReady+"\nSTATUS=serving as "+n.Name())
		logger(c).Info("agent is ready", "name", n.Name(), "socket", n.Socket())
		feedSystemdWatchdog(c, n)
	}
	if file := c.String("config"); file != "" {
		return node.RunFile(c.Context, file, complete, ready)
	}
	var config node.Config
	complete(&config)
	return node.Run(c.Context, config, ready)
}

// feedSystemdWatchdog sends keep-alives to systemd as long as the agent's lease core responds.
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
			if n.IsHealthy(c.Context, interval/3) {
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
		"listen": &config.Listen, "advertise": &config.Advertise, "accel": &config.Accel, "watchdog": &config.Watchdog, "guest-memory": &config.GuestMemory,
		"memory-reserve": &config.MemoryReserve, "metrics": &config.Metrics, "dirty-tracking": &config.DirtyTracking,
	} {
		if c.IsSet(name) || *field == "" {
			*field = c.String(name)
		}
	}
	if c.IsSet("jail") {
		config.Jail = new(c.Bool("jail"))
	}
	config.JailPaths = append(config.JailPaths, filepath.SplitList(c.String("jail-paths"))...)
	if c.IsSet("verbose") {
		config.Verbose = c.Bool("verbose")
	}
	config.Version, config.Log = version, newLogger(c, config.Verbose)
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
	fmt.Fprintf(w, "listens\t%s\naccelerator\t%s\nQEMU\t%s\n", ifElse(n.Listen != "", n.Listen, "no: this node cannot have a peer (see --listen)"), n.Accel, n.QEMU)
	fmt.Fprintf(w, "host\t%s, %s\nguests\t%d\nmaintenance\t%s\n", pluralize(n.CPUs, "CPU"), formatBytes(n.MemoryBytes), n.Guests, ifElse(n.Maintenance, "on", "off"))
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
