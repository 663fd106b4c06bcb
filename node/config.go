package node

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/metrics"
	"vmctl/node/replication"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/parse"
)

// Config is how an agent was started. The YAML file has the words of the flags.
type Config struct {
	Name       string `yaml:"name"`
	StateDir   string `yaml:"state-dir"`
	RuntimeDir string `yaml:"runtime-dir"`
	RAMDir     string `yaml:"ram-dir"`   // tmpfs that holds guests' memory
	Listen     string `yaml:"listen"`    // for the peer; empty: no cluster possible
	Advertise  string `yaml:"advertise"` // the address told to the peer, if not Listen
	Accel      string `yaml:"accel"`
	// DirtyTracking is auto, uffd-sync or hashing; empty: auto.
	DirtyTracking string `yaml:"dirty-tracking"`
	// Fence switches the other node off; nil: this node has no device for that.
	Fence    *cluster.Device `yaml:"fence"`
	Watchdog string          `yaml:"watchdog"` // device that resets this host; empty: never
	// GuestMemory bounds what guests and replicas may take, such as 6G; empty: all
	// that the host has.
	GuestMemory string `yaml:"guest-memory"`
	// MemoryReserve is left free of the host's memory, see headroom.Budget; empty: a twentieth.
	MemoryReserve string `yaml:"memory-reserve"`

	// Jail has each guest's QEMU confined; nil: yes. It sees JailPaths beside the system's programs.
	Jail      *bool    `yaml:"jail"`
	JailPaths []string `yaml:"jail-paths"`

	Notify events.Config `yaml:"notify"` // who hears of events and alarms

	// Metrics is where a Prometheus server asks: an address, or the path of a socket; empty: nowhere.
	Metrics string `yaml:"metrics"`

	// Thresholds are what is too much for a host or a guest.
	Thresholds metrics.Thresholds `yaml:"thresholds"`

	ownTmpfs bool // nobody has chosen RAMDir

	Verbose bool `yaml:"verbose"` // log more; whoever makes Log sees to it

	// ShutdownTimeout bounds how long guests are handed over or stopped when the
	// node is shut down; 0: two minutes.
	ShutdownTimeout time.Duration `yaml:"shutdown-timeout"`

	// Disks that a former owner wrote last are kept when it becomes a standby:
	// the newest KeptCopies of a guest (a number, or all; empty: 2), and any for
	// KeptFor (0: a week).
	KeptCopies string        `yaml:"kept-copies"`
	KeptFor    time.Duration `yaml:"kept-for"`

	// Mistake says why the agent runs with other settings than its config file's, or
	// without a part of them; empty: it does not.
	Mistake string       `yaml:"-"`
	Version string       `yaml:"-"`
	Log     *slog.Logger `yaml:"-"`
	Host    HostPower    `yaml:"-"` // nil: this host's systemd, if it has one
	BootID  string       `yaml:"-"` // of this start of the host; empty: the kernel's

	dirsFile string // records the directories in use across reboots; empty: no file does
}

// words name the parts of a config file.
var words = parse.Words{
	Parts: map[string]string{"Config": "the settings", "Device": "fence", "Target": "a target of notify", "Thresholds": "thresholds", "Guest": "a guest of thresholds"},
	Kinds: map[string]string{
		"node.Config": "a list of settings (name: NAME and so on)", "fence.Device": "a mapping (agent: NAME and so on)",
		"notify.Config": "a list of targets", "notify.Target": "a target (syslog: true and so on)",
		"thresholds.Thresholds": "a mapping (host-cpu: 90 and so on)", "[]thresholds.Guest": "a list of guests", "thresholds.Guest": "a guest (vm: NAME and so on)",
	},
}

// ReadConfig reads a config file: what it says wins over defaults, the caller's flags
// over the file.
func ReadConfig(path string) (Config, error) {
	_, config, err := readConfig(path)
	return config, err
}

func readConfig(path string) (data []byte, config Config, err error) {
	if data, err = parse.ReadFile(path); err != nil {
		return nil, config, api.Errorf(api.Usage, "read the config file: %v", err)
	}
	config, err = parseConfig(path, data)
	return data, config, err
}

func parseConfig(path string, data []byte) (Config, error) {
	var c Config
	if err := parse.Read(data, &c, words); err != nil && !errors.Is(err, parse.ErrEmpty) {
		return c, api.Errorf(api.Usage, "read the config file %s: %v", path, err).
			WithHint("See `vmctl node run --help` and the example /usr/share/vmctl/vmctl.yaml for the settings.")
	}
	return c, nil
}

// check completes c and refuses what cannot work.
func (c *Config) check() error {
	if c.Name == "" {
		host, err := os.Hostname()
		if err != nil {
			return api.Errorf(api.Usage, "read the host name: %v", err).WithHint("Give one with --name.")
		}
		c.Name = strings.ToLower(host) // which means the same host
	}
	if !cluster.ValidName(c.Name) {
		return api.Errorf(api.Usage, "node name %q: use lower-case letters, digits, '-' and '.', 63 at most", c.Name).
			WithHint("Give one with --name, or as `name` in the config file.")
	}
	for _, given := range []struct{ flag, addr string }{{"listen", c.Listen}, {"advertise", c.Advertise}} {
		if err := transport.CheckAddr(given.addr, transport.NodePort); given.addr != "" && err != nil {
			return api.Errorf(api.Usage, "--%s: %v", given.flag, err).WithHint("In the config file it is `%s`.", given.flag)
		}
	}
	if c.Advertise == "" {
		c.Advertise = c.Listen
	}
	if c.Accel != "" && c.Accel != vm.AccelAuto && c.Accel != vm.AccelKVM && c.Accel != vm.AccelTCG {
		return api.Errorf(api.Usage, "--accel %q: use auto, kvm or tcg", c.Accel)
	}
	if c.Fence != nil {
		if err := c.Fence.Check(); err != nil {
			return api.Errorf(api.Usage, "the config file's fence: %v", err)
		}
	}
	if c.Watchdog != "" && !filepath.IsAbs(c.Watchdog) {
		return api.Errorf(api.Usage, "--watchdog %q: give the device's path, such as /dev/watchdog", c.Watchdog)
	}
	if err := metrics.Check(c.Metrics); c.Metrics != "" && err != nil {
		return api.Errorf(api.Usage, "--metrics: %v", err).WithHint("In the config file it is `metrics`.")
	}
	if err := errors.Join(c.Notify.Check(), c.Thresholds.Check()); err != nil {
		return api.Errorf(api.Usage, "%v", err)
	}
	if _, err := trackingOf(c.DirtyTracking); err != nil {
		return err
	}
	if c.RAMDir == "" {
		c.RAMDir, c.ownTmpfs = filepath.Join("/dev/shm", "vmctl-"+c.Name), true
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.Host == nil {
		c.Host = New(c.Log)
	}
	if c.BootID == "" {
		c.BootID = vm.BootID()
	}
	if c.ShutdownTimeout < 0 || c.ShutdownTimeout > time.Hour {
		return api.Errorf(api.Usage, "shutdown-timeout %v: use at most one hour", c.ShutdownTimeout)
	}
	if _, err := c.keptPolicy(); err != nil {
		return api.Errorf(api.Usage, "%v", err)
	}
	for flag, dir := range map[string]*string{"state-dir": &c.StateDir, "runtime-dir": &c.RuntimeDir, "ram-dir": &c.RAMDir} {
		absolute, err := filepath.Abs(*dir)
		if err != nil || *dir == "" {
			return api.Errorf(api.Usage, "--%s %q is not a directory", flag, *dir)
		}
		*dir = absolute
	}
	// The longest sockets are the guests'.
	if err := vm.NewLayout(c.StateDir, c.RuntimeDir, c.RAMDir, strings.Repeat("x", 36)).Check(); err != nil {
		return api.Errorf(api.Usage, "--runtime-dir: %v", err)
	}
	return nil
}

// makeDir makes the directory that a flag names, for root only.
func makeDir(flag, dir string) error {
	err := os.MkdirAll(dir, 0o700)
	if errors.Is(err, fs.ErrPermission) {
		return api.Errorf(api.Failed, "start the agent: create the directory of --%s: %v", flag, err).WithHint("Run it as root.")
	}
	if err != nil {
		return api.Errorf(api.Failed, "start the agent: create the directory of --%s: %v", flag, err).WithHint("Give another directory with --%s, or as `%s` in the config file.", flag, flag)
	}
	return nil
}

// Socket is where the API listens.
func (c *Config) Socket() string { return filepath.Join(c.RuntimeDir, "vmctl.sock") }

// What is kept of a former owner's disks unless the configuration says otherwise.
const (
	keptNewest = 2
	keptLeast  = 7 * 24 * time.Hour
)

func (c *Config) keptPolicy() (replication.KeptPolicy, error) {
	p := replication.KeptPolicy{Newest: keptNewest, Least: keptLeast}
	if c.KeptFor < 0 {
		return p, fmt.Errorf("kept-for %v: use a time of zero or more", c.KeptFor)
	}
	if c.KeptFor > 0 {
		p.Least, p.Any = c.KeptFor, true
	}
	switch c.KeptCopies {
	case "":
	case "all":
		p.Newest = -1
	default:
		n, err := strconv.ParseUint(c.KeptCopies, 10, 16)
		if err != nil {
			return p, fmt.Errorf("kept-copies %q: use a number or all", c.KeptCopies)
		}
		p.Newest = int(n)
	}
	return p, nil
}
