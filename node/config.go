package node

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/metrics"
	"vmctl/node/replication"
	"vmctl/node/systemd"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/host"
	"vmctl/vm/memory"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
	"vmctl/vm/uffd"
)

// Config holds the agent's settings. The YAML keys match the flag names.
type Config struct {
	Name       string `yaml:"name"`
	StateDir   string `yaml:"state-dir"`
	RuntimeDir string `yaml:"runtime-dir"`
	RAMDir     string `yaml:"ram-dir"` // tmpfs that holds guest RAM
	Accel      string `yaml:"accel"`

	// Listen holds the addresses for other nodes' connections, in order of preference. If it is empty, `cluster init` or `cluster join` chooses.
	Listen        transport.AddrList `yaml:"listen"`
	Advertise     transport.AddrList `yaml:"advertise"`      // addresses advertised to the other nodes; defaults to Listen
	HeartbeatOnly transport.AddrList `yaml:"heartbeat-only"` // advertised addresses that carry no replication
	paths         []transport.Path   // derived from Advertise and HeartbeatOnly

	// UplinkCheck maps a bridge to IP addresses, one of which must answer through that bridge.
	UplinkCheck   map[string]transport.AddrList `yaml:"uplink-check"`
	uplinkTargets map[string][]netip.Addr       // derived from UplinkCheck
	// DiskTimeout is how long a guest's disk request may hang before the disk counts as failed. Zero
	// means guest.DefaultDiskTimeout.
	DiskTimeout time.Duration `yaml:"disk-timeout"`

	// DirtyTracking is auto (the default), uffd-sync or hashing.
	DirtyTracking string `yaml:"dirty-tracking"`

	// Labels describe this host. A guest with host_labels is placed only on hosts that have them.
	Labels map[string]string `yaml:"labels"`

	// Fence is the device that powers off the other node of a pair, or nil if this node has none.
	Fence    *fence.Device `yaml:"fence"`
	Watchdog string        `yaml:"watchdog"` // device that resets this host; empty disables it
	// GuestMemory limits the total memory of guests and replicas, for example 6G. The default is
	// all of the host's memory.
	GuestMemory string `yaml:"guest-memory"`
	// MemoryReserve is the amount of host memory to leave free; see [host.CheckpointRAMBudget]. The
	// default is 5%.
	MemoryReserve string `yaml:"memory-reserve"`

	// Jail runs each guest's QEMU in a sandbox; nil means true. JailPaths are host paths that QEMU
	// may see in the sandbox, in addition to the system's programs.
	Jail      *bool    `yaml:"jail"`
	JailPaths []string `yaml:"jail-paths"`

	Notify events.NotifyConfig `yaml:"notify"` // notification targets for events and alarms

	// Metrics is the address or Unix socket path of the Prometheus endpoint. Empty disables the
	// endpoint.
	Metrics string `yaml:"metrics"`

	// Thresholds are the host and guest load levels that raise alarms.
	Thresholds metrics.Thresholds `yaml:"thresholds"`

	defaultRAMDir bool // RAMDir was not configured

	Verbose bool `yaml:"verbose"` // enables debug logging; the caller applies it when it creates Log

	// ShutdownTimeout limits the time spent switching over or stopping guests when the node shuts
	// down. Zero means two minutes.
	ShutdownTimeout time.Duration `yaml:"shutdown-timeout"`

	// KeptCopies and KeptFor set the retention of diverged disks: the copies of a guest's disks
	// that its former owner sets aside after a failover.
	//
	// KeptCopies is how many of a guest's newest copies are always retained: a number or "all". The
	// default is 2.
	//
	// KeptFor is the minimum time for which copies beyond KeptCopies are retained. If it is zero,
	// such a copy is retained for one week if it holds acknowledged writes that the new owner
	// lacks, and not at all otherwise.
	KeptCopies string        `yaml:"kept-copies"`
	KeptFor    time.Duration `yaml:"kept-for"`

	// HistoryFor is how long this host keeps the site's audit log and the facts for reports. Zero means history.DefaultMaxAge.
	HistoryFor time.Duration `yaml:"history-for"`

	// Mistake explains why the agent ignores all or part of its config file. It is empty if the
	// file is fully in effect.
	Mistake string         `yaml:"-"`
	Version string         `yaml:"-"`
	Log     *slog.Logger   `yaml:"-"`
	Host    ServiceManager `yaml:"-"` // nil selects this host's systemd, if any
	BootID  string         `yaml:"-"` // empty selects the kernel's boot ID

	Environment Environment `yaml:"-"` // nil selects this host

	dirsFile string // path of the file that remembers the agent's directories across reboots; optional
}

// configTypeNames gives the config file's Go types the plain names that parse errors show to users.
var configTypeNames = parse.ErrorHints{
	Forms: map[string]parse.Form{"mail": parse.CommaTextForm},
	StructNames: map[string]string{
		"Config": "the settings", "Device": "fence", "NotifyTarget": "a target of notify",
		"Thresholds": "thresholds", "GuestThresholds": "a guest of thresholds",
	},
	ExpectedValueByType: map[string]string{
		"node.Config": "a list of settings (name: NAME and so on)", "fence.Device": "a mapping (agent: NAME and so on)",
		"map[string]transport.AddrList": "a mapping from bridges to addresses (br0: 192.168.1.1)",
		"events.NotifyConfig":           "a list of targets", "events.NotifyTarget": "a target (syslog: true and so on)",
		"metrics.Thresholds": "a mapping (host-cpu: 90 and so on)", "[]metrics.GuestThresholds": "a list of guests",
		"metrics.GuestThresholds": "a guest (vm: NAME and so on)",
	},
}

// ReadConfig parses the config file at path. Values in the file override the defaults, and the
// caller's flags override the file.
func ReadConfig(path string) (Config, error) {
	_, config, err := readConfig(path)
	return config, err
}

func readConfig(path string) (data []byte, config Config, err error) {
	data, err = parse.ReadTextFile(path)
	if err != nil && !errors.Is(err, parse.ErrEmptyFile) { // every setting is optional
		return nil, config, api.Errorf(api.Usage, "read the config file: %v", err)
	}
	config, err = parseConfig(path, data)
	return data, config, err
}

func parseConfig(path string, data []byte) (Config, error) {
	var c Config
	if err := parse.DecodeYAML(data, &c, configTypeNames); err != nil && !errors.Is(err, parse.ErrEmpty) {
		return c, api.Errorf(api.Usage, "read the config file %s: %v", path, err).
			WithHint("See `vmctl node run --help` and the example /usr/share/vmctl/vmctl.yaml for the settings.")
	}
	return c, nil
}

// check fills in defaults and rejects invalid settings.
func (c *Config) check() error {
	if c.HistoryFor != 0 && c.HistoryFor < 24*time.Hour { // a number without a unit is seconds
		return api.Errorf(api.Usage, "history-for %v: use a day or more, such as 400d", c.HistoryFor)
	}
	if c.Name == "" {
		host, err := os.Hostname()
		if err != nil {
			return api.Errorf(api.Usage, "read the host name: %v", err).WithHint("Give one with --name.")
		}
		c.Name = strings.ToLower(host) // host names are case-insensitive
	}
	if !cluster.IsValidNodeOrClusterName(c.Name) {
		return api.Errorf(api.Usage, "node name %q: use lower-case letters, digits, '-' and '.', 63 at most", c.Name).
			WithHint("Give one with --name, or as `name` in the config file.")
	}
	for _, option := range []struct {
		flag  string
		addrs transport.AddrList
	}{{"listen", c.Listen}, {"advertise", c.Advertise}, {"heartbeat-only", c.HeartbeatOnly}} {
		if err := option.addrs.Check(); err != nil {
			return api.Errorf(api.Usage, "--%s: %v", option.flag, err).WithHint("In the config file it is `%s`.", option.flag)
		}
	}
	if c.Advertise == "" {
		c.Advertise = c.Listen
	}
	var err error
	if c.paths, err = transport.Paths(c.Advertise, c.HeartbeatOnly); err != nil {
		return api.Errorf(api.Usage, "--heartbeat-only: %v", err).WithHint("In the config file it is `heartbeat-only`.")
	}
	if c.uplinkTargets, err = uplinkTargets(c.UplinkCheck); err != nil {
		return api.Errorf(api.Usage, "%v", err)
	}
	if c.DiskTimeout != 0 && (c.DiskTimeout < 5*time.Second || c.DiskTimeout > time.Hour) {
		return api.Errorf(api.Usage, "disk-timeout %v: use 5 s to one hour", c.DiskTimeout)
	}
	if c.Accel != "" && c.Accel != specs.AccelAuto && c.Accel != specs.AccelKVM && c.Accel != specs.AccelTCG {
		return api.Errorf(api.Usage, "--accel %q: use auto, kvm or tcg", c.Accel)
	}
	if c.Fence != nil {
		if err := c.Fence.Validate(); err != nil {
			return api.Errorf(api.Usage, "the config file's fence: %v", err)
		}
	}
	if c.Watchdog != "" && !filepath.IsAbs(c.Watchdog) {
		return api.Errorf(api.Usage, "--watchdog %q: give the device's path, such as /dev/watchdog", c.Watchdog)
	}
	if err := metrics.CheckListenAddr(c.Metrics); c.Metrics != "" && err != nil {
		return api.Errorf(api.Usage, "--metrics: %v", err).WithHint("In the config file it is `metrics`.")
	}
	if err := errors.Join(c.Notify.Check(), c.Thresholds.Check()); err != nil {
		return api.Errorf(api.Usage, "%v", err)
	}
	if _, err := dirtyTrackingSelector(c.DirtyTracking); err != nil {
		return err
	}
	if c.RAMDir == "" {
		c.RAMDir, c.defaultRAMDir = filepath.Join("/dev/shm", "vmctl-"+c.Name), true
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	if c.Host == nil {
		c.Host = systemd.NewManager(c.Log)
	}
	if c.BootID == "" {
		c.BootID = c.environment().Boot().ID()
	}
	if c.ShutdownTimeout < 0 || c.ShutdownTimeout > time.Hour {
		return api.Errorf(api.Usage, "shutdown-timeout %v: use at most one hour", c.ShutdownTimeout)
	}
	if _, err := c.divergedDiskPolicy(); err != nil {
		return api.Errorf(api.Usage, "%v", err)
	}
	for flag, dir := range map[string]*string{"state-dir": &c.StateDir, "runtime-dir": &c.RuntimeDir, "ram-dir": &c.RAMDir} {
		absolute, err := filepath.Abs(*dir)
		if err != nil || *dir == "" {
			return api.Errorf(api.Usage, "--%s %q is not a directory", flag, *dir).WithCause(flag)
		}
		*dir = absolute
	}
	// Guest sockets have the longest paths, so check the length limit with a dummy UUID.
	if err := vm.NewLayout(c.StateDir, c.RuntimeDir, c.RAMDir, strings.Repeat("x", 36)).CheckSocketPathLength(); err != nil {
		return api.Errorf(api.Usage, "--runtime-dir: %v", err)
	}
	return nil
}

func (c *Config) environment() Environment {
	if c.Environment == nil {
		return thisHost{}
	}
	return c.Environment
}

// makeDir creates the directory given by the named flag, accessible to root only.
func makeDir(flag, dir string) error {
	err := os.MkdirAll(dir, 0o700)
	if errors.Is(err, fs.ErrPermission) {
		return api.Errorf(api.Failed, "start the agent: create the directory of --%s: %v", flag, err).WithCause(flag).WithHint("Run it as root.")
	}
	if err != nil {
		return api.Errorf(api.Failed, "start the agent: create the directory of --%s: %v", flag, err).WithCause(flag).
			WithHint("Give another directory with --%s, or as `%s` in the config file.", flag, flag)
	}
	return nil
}

// APISocketPath returns the path of the API socket.
func (c *Config) APISocketPath() string { return filepath.Join(c.RuntimeDir, "vmctl.sock") }

// defaultDivergedCopies is how many sets of diverged disks, which a guest's former owner sets aside after a failover, are always retained.
const defaultDivergedCopies = 2

func (c *Config) divergedDiskPolicy() (replication.DivergedDiskRetentionPolicy, error) {
	p := replication.DivergedDiskRetentionPolicy{KeepNewest: defaultDivergedCopies, MinAge: c.KeptFor}
	if c.KeptFor < 0 {
		return p, fmt.Errorf("kept-for %v: use a duration of zero or more", c.KeptFor)
	}
	switch c.KeptCopies {
	case "":
	case "all":
		p.KeepNewest = -1
	default:
		n, err := strconv.ParseUint(c.KeptCopies, 10, 16)
		if err != nil {
			return p, fmt.Errorf("kept-copies %q: use a number or all", c.KeptCopies)
		}
		p.KeepNewest = int(n)
	}
	return p, nil
}

// RetentionWarning describes a kept-for that is so short that it probably lacks its unit, or returns "".
func (c *Config) RetentionWarning() string {
	if c.KeptFor <= 0 || c.KeptFor >= time.Hour {
		return ""
	}
	return fmt.Sprintf("kept-for: diverged disks expire after %.0f seconds, although they may have the only copy of some writes", c.KeptFor.Seconds())
}

// WithoutSecrets leaves out the fence device's options and the notification targets, in which any value can
// be a credential.
func (c Config) WithoutSecrets() (settings map[string]any, err error) {
	text, err := yaml.Marshal(c)
	if err == nil {
		err = yaml.Unmarshal(text, &settings)
	}
	if delete(settings, "notify"); err == nil && c.Fence != nil {
		settings["fence"] = c.Fence.Agent
	}
	return settings, err
}

// maxUplinkTargets limits the addresses that are probed for one bridge, each once a second.
const maxUplinkTargets = 4

// uplinkTargets parses the setting uplink-check, which maps a bridge to a list of IP addresses.
func uplinkTargets(setting map[string]transport.AddrList) (map[string][]netip.Addr, error) {
	targets := map[string][]netip.Addr{}
	for bridge, list := range setting {
		if n := len(list.Addrs()); n == 0 || n > maxUplinkTargets {
			return nil, fmt.Errorf("uplink-check: bridge %s has %d addresses: give 1 to %d", bridge, n, maxUplinkTargets)
		}
		for _, text := range list.Addrs() {
			addr, err := netip.ParseAddr(text)
			if err != nil || addr.IsUnspecified() || addr.IsLoopback() || addr.IsMulticast() {
				return nil, fmt.Errorf("uplink-check: bridge %s: %q is not the IP address of another machine, such as the router's 192.168.1.1", bridge, text)
			}
			targets[bridge] = append(targets[bridge], addr.Unmap().WithZone(""))
		}
	}
	return targets, nil
}

// dirtyTrackingSelector validates the dirty-tracking setting and returns a function that picks the
// userfaultfd mode for finding dirty guest pages. If that function returns an error, dirty pages
// are found by hashing guest memory instead.
func dirtyTrackingSelector(setting string) (func() (uffd.WriteFaultMode, error), error) {
	switch setting {
	case "", "auto":
		return uffd.SupportedMode, nil
	case string(uffd.Sync):
		return sync.OnceValues(func() (uffd.WriteFaultMode, error) {
			if err := uffd.SelfTest(uffd.Sync); err != nil {
				return "", err
			}
			return uffd.Sync, nil
		}), nil
	case memory.TrackingByHashing:
		return func() (uffd.WriteFaultMode, error) {
			return "", errors.New("the dirty-tracking setting selects hashing")
		}, nil
	}
	return nil, api.Errorf(api.Usage, "--dirty-tracking %q: use auto, %s or %s", setting, uffd.Sync, memory.TrackingByHashing)
}

// memoryLimits returns how much of the host's memory guests may use and how much must stay free,
// according to the configuration.
func (c *Config) memoryLimits(hostMemory specs.Size) (guests, reserve specs.Size, err error) {
	guests, reserve = hostMemory, specs.Size(host.DefaultMemoryReserve(int64(hostMemory)))
	if text := c.MemoryReserve; text != "" {
		if reserve, err = specs.ParseSize(text); err == nil && reserve > 0 && reserve < specs.MiB {
			return 0, 0, api.Errorf(api.Usage, "--memory-reserve %q is %v: give a unit, such as 512M or 1G", text, reserve)
		}
		if err != nil || reserve < 0 || reserve > hostMemory {
			return 0, 0, api.Errorf(api.Usage, "--memory-reserve %q: use a size such as 1G, at most this host's %v", text, hostMemory/specs.MiB*specs.MiB)
		}
	}
	if text := c.GuestMemory; text != "" {
		if guests, err = specs.ParseSize(text); err != nil || guests <= 0 || guests > hostMemory {
			return 0, 0, api.Errorf(api.Usage, "--guest-memory %q: use a size such as 6G, at most this host's %v", text, hostMemory/specs.MiB*specs.MiB)
		}
		if guests < specs.MiB { // the unit was probably omitted
			return 0, 0, api.Errorf(api.Usage, "--guest-memory %q is %v: give a unit, such as 512M or 6G", text, guests)
		}
	}
	return guests, reserve, nil
}
