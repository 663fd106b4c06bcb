package vm

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/google/uuid"

	"vmctl/vm/host"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
	"vmctl/vm/tether"
)

// ErrQEMUIncompatible means that QEMU cannot load the state or provides an incompatible CPU. The
// wrapping error explains why.
var ErrQEMUIncompatible = errors.New("the state would not load")

// CrossHostCompatState is the device state and CPU description of a temporary QEMU. Another host
// loads it to check that it could resume a guest with the same hardware.
type CrossHostCompatState struct {
	Devices  []byte                  `msgpack:"devices"`
	CPU      []host.CPUIDFeatureWord `msgpack:"cpu"`
	Vendor   string                  `msgpack:"vendor,omitempty"`
	PhysBits int                     `msgpack:"phys_bits,omitempty"`

	ArchCapabilities []string `msgpack:"arch_capabilities,omitempty"`
	// OffersSATATrim is set if the guest may have seen TRIM on a SATA disk. It would go on using it after a resume.
	// The sender takes it from Machine.OffersSATATrim.
	OffersSATATrim bool `msgpack:"sata_trim,omitempty"`
}

// QEMUCompatCheckEnv holds the host and the directories for the temporary QEMUs that test whether a
// guest's hardware works on this host. Runtime is a directory with a path short enough for sockets,
// and RAMDir is a directory on tmpfs.
type QEMUCompatCheckEnv struct {
	Host               Host
	RuntimeDir, RAMDir string
	// StartTrial, unless it is nil, replaces the temporary QEMU; see Platform.
	StartTrial func(argv []string) (Monitor, error)
}

// SaveCrossHostCompatState starts a temporary paused QEMU with the given hardware, a result of
// HardwareOnlySpec, and returns its device state and CPU description.
func SaveCrossHostCompatState(ctx context.Context, env QEMUCompatCheckEnv, hardware specs.Spec) (state CrossHostCompatState, err error) {
	err = withCompatMachine(ctx, env, hardware, StartOptions{Paused: true, NoHostNetwork: true}, func(ctx context.Context, m *compatMachine) error {
		id, err := host.QueryCPUID(ctx, m.monitor, hardware.Accel == specs.AccelKVM)
		if err != nil {
			return err
		}
		state.CPU, state.Vendor, state.PhysBits = id.Words, id.Vendor, id.PhysBits
		state.ArchCapabilities = id.ArchCapabilities
		file, err := qmp.NewDeviceStateFile(ctx, m.monitor)
		if err != nil {
			return err
		}
		state.Devices, err = file.Save(ctx, nil)
		return errors.Join(err, file.Close(ctx))
	})
	if err != nil {
		return CrossHostCompatState{}, fmt.Errorf("save a state for the compatibility check: %w", err)
	}
	return state, nil
}

// LoadCrossHostCompatState loads a state that SaveCrossHostCompatState produced on another host.
// The error wraps ErrQEMUIncompatible if QEMU or its CPU is the cause; any other error means that the
// check was inconclusive.
func LoadCrossHostCompatState(ctx context.Context, env QEMUCompatCheckEnv, hardware specs.Spec, state CrossHostCompatState) error {
	if state.OffersSATATrim && !env.Host.offersSATATrim(hardware) {
		return fmt.Errorf("%w: this QEMU may hang in a TRIM on a SATA disk; upgrade it, or set --sata-trim=false", ErrQEMUIncompatible)
	}

	err := withCompatMachine(ctx, env, hardware, StartOptions{Incoming: true, NoHostNetwork: true}, func(ctx context.Context, m *compatMachine) error {
		localCPU, err := host.QueryCPUID(ctx, m.monitor, hardware.Accel == specs.AccelKVM)
		if err != nil {
			return err
		}
		savedCPU := host.CPUID{Vendor: state.Vendor, Words: state.CPU, PhysBits: state.PhysBits, ArchCapabilities: state.ArchCapabilities}
		if err := host.CheckCPUCompatibility(savedCPU, localCPU); err != nil {
			return fmt.Errorf("%w: %w", ErrQEMUIncompatible, err)
		}
		if err := qmp.LoadDeviceState(ctx, m.monitor, bytes.NewReader(state.Devices)); err != nil && ctx.Err() == nil {
			return fmt.Errorf("%w: %w%s", ErrQEMUIncompatible, err, m.stderrSuffix())
		} else if err != nil {
			return err
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("load the state of the compatibility check: %w", err)
	}
	return nil
}

// hashQEMUBinary returns a hash of the QEMU executable.
func hashQEMUBinary(program string) (string, error) {
	file, err := os.Open(program)
	if err != nil {
		return "", fmt.Errorf("read the QEMU executable: %w", err)
	}
	defer file.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, file); err != nil {
		return "", fmt.Errorf("read the QEMU executable: %w", err)
	}
	return fmt.Sprintf("%x", hash.Sum(nil)[:16]), nil
}

// QEMUDryRunChecker checks whether the installed QEMU can start a guest's virtual hardware, and
// caches successes. It is safe for concurrent use.
type QEMUDryRunChecker struct {
	env       QEMUCompatCheckEnv
	installed *InstalledQEMU

	mu    sync.Mutex
	known map[string]bool // hardware that started, keyed by its hash and the QEMU fingerprint
}

// NewQEMUDryRunChecker returns a QEMUDryRunChecker with an empty cache.
func NewQEMUDryRunChecker(env QEMUCompatCheckEnv, installed *InstalledQEMU) *QEMUDryRunChecker {
	return &QEMUDryRunChecker{env: env, installed: installed, known: map[string]bool{}}
}

// Check starts a temporary paused QEMU with the guest's hardware, unless the same hardware has
// already passed. It returns QEMU's reason for refusing to start, or nil if QEMU started or the
// check was inconclusive.
func (s *QEMUDryRunChecker) Check(ctx context.Context, spec specs.Spec) error {
	hardware := s.env.BootHardware(spec)
	id, err := s.installed.DeviceStateCompatFingerprint()
	if err != nil {
		return nil
	}
	key := specs.HardwareHash(hardware) + id
	s.mu.Lock()
	known := s.known[key]
	s.mu.Unlock()
	if known {
		return nil
	}
	err = s.env.DryRun(ctx, hardware)
	var refusal *HardwareRefusedError
	if errors.As(err, &refusal) {
		return err
	}
	if err == nil {
		s.mu.Lock()
		s.known[key] = true
		s.mu.Unlock()
	}
	return nil
}

// InstalledQEMU identifies the QEMU executable that a start would use now, which a package upgrade
// can replace while the agent runs. It is safe for concurrent use.
type InstalledQEMU struct {
	program string

	mu   sync.Mutex
	info os.FileInfo // stat of the executable when id was computed
	id   string
}

// NewInstalledQEMU returns an InstalledQEMU for the executable at the path program.
func NewInstalledQEMU(program string) *InstalledQEMU { return &InstalledQEMU{program: program} }

// installedTPMFiles returns the paths of swtpm and of libtpms, which defines the format of a TPM's state.
func installedTPMFiles() []string {
	program, _ := exec.LookPath("swtpm")
	return append(libTPMSPaths(), program)
}

// DeviceStateCompatFingerprint returns a string that changes whenever this host's ability to load a
// saved device state may have changed. It covers the QEMU executable, swtpm, the CPU microcode and the
// boot ID, because a reboot may change the kernel or its settings.
func (i *InstalledQEMU) DeviceStateCompatFingerprint() (string, error) {
	id, err := i.programIdentity()
	if err != nil {
		return "", err
	}
	for _, path := range installedTPMFiles() {
		if info, err := os.Stat(path); err == nil {
			id += fmt.Sprintf("-%x.%x", info.Size(), info.ModTime().Unix())
		}
	}
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	microcode, _ := os.ReadFile("/sys/devices/system/cpu/cpu0/microcode/version") // absent on a virtualized host
	return fmt.Sprintf("%s-%.8s-%s", id, boot, bytes.TrimSpace(microcode)), nil
}

func (i *InstalledQEMU) programIdentity() (string, error) {
	info, err := os.Stat(i.program)
	if err != nil {
		return "", fmt.Errorf("stat the QEMU executable: %w", err)
	}
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.info != nil && os.SameFile(info, i.info) && info.ModTime().Equal(i.info.ModTime()) && info.Size() == i.info.Size() {
		return i.id, nil
	}
	id, err := hashQEMUBinary(i.program)
	if err == nil {
		i.info, i.id = info, id
	}
	return id, err
}

// CompatCheckTimeout limits SaveCrossHostCompatState and LoadCrossHostCompatState, which together
// check that one host can load the other's device state. Each call gets the full timeout.
const CompatCheckTimeout = 20 * time.Second

// compatDiskSize is the size of the dummy disks in bytes. The device state does not depend on it.
const compatDiskSize = 1 << 20

// compatMachine is a temporary QEMU that never executes guest code.
type compatMachine struct {
	layout     Layout
	monitor    Monitor
	stderrPath string // the file that receives QEMU's standard error
}

// withCompatMachine starts a temporary QEMU with the given hardware, calls use, and then removes
// the QEMU and its files.
func withCompatMachine(
	ctx context.Context, env QEMUCompatCheckEnv, hardware specs.Spec, o StartOptions, use func(context.Context, *compatMachine) error,
) (err error) {
	ctx, cancel := context.WithTimeout(ctx, CompatCheckTimeout)
	defer cancel()
	m, remove, err := prepareCompatMachine(env, &hardware)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, remove()) }()
	// Keep this thread alive while QEMU runs, because Pdeathsig kills QEMU when the thread that
	// started it exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	env.Host.VGAROM, o.NoKernel = "", true // neither is needed, because this QEMU never boots
	o.PPI = env.Host.forcesPPI(hardware)
	line := Cmdline(hardware, m.layout, env.Host, o)
	if env.StartTrial != nil {
		m.monitor, err = env.StartTrial(line)
		if err != nil {
			return err
		}
		defer m.monitor.Close()
		return use(ctx, m)
	}
	qemu := exec.CommandContext(ctx, line[0], line[1:]...)
	qemu.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	stderr, err := os.Create(m.stderrPath)
	if err != nil {
		return err
	}
	defer stderr.Close()
	qemu.Stderr = stderr
	group, err := tether.Start(qemu)
	if err != nil {
		return err
	}
	exited := make(chan struct{})
	go func() { defer close(exited); _ = qemu.Wait() }()
	defer func() {
		_ = qemu.Process.Kill()
		group.Kill() // swtpm
		<-exited
	}()
	if m.monitor, err = dialCompatMachine(ctx, m.layout.AgentQMPSocket(), exited); err != nil {
		output := m.stderrSuffix()
		if isKVMInitFailure(output) { // do not return ErrQEMUIncompatible: a KVM failure may be transient and says nothing about the guest's hardware
			return fmt.Errorf("QEMU does not start%s", output)
		}
		return fmt.Errorf("%w%s", err, output)
	}
	defer m.monitor.Close()
	return use(ctx, m)
}

// RemoveStaleCompatCheckFiles removes the files of temporary test QEMUs that were left behind
// because the agent was killed during a compatibility check.
func RemoveStaleCompatCheckFiles(env QEMUCompatCheckEnv) error {
	dirs, err := filepath.Glob(filepath.Join(env.RuntimeDir, "t-*"))
	files, globErr := filepath.Glob(filepath.Join(env.RAMDir, "trial-*"))
	err = errors.Join(err, globErr)
	for _, path := range append(dirs, files...) {
		err = errors.Join(err, os.RemoveAll(path))
	}
	return err
}

// prepareCompatMachine creates the RAM file and dummy disks of a temporary QEMU, and gives its
// spec a new UUID.
func prepareCompatMachine(env QEMUCompatCheckEnv, hardware *specs.Spec) (m *compatMachine, remove func() error, err error) {
	dir, err := os.MkdirTemp(env.RuntimeDir, "t-")
	if err != nil {
		return nil, nil, err
	}
	hardware.UUID = uuid.NewString()
	ram := filepath.Join(env.RAMDir, "trial-"+hardware.UUID)
	remove = func() error {
		err := os.Remove(ram)
		if errors.Is(err, os.ErrNotExist) {
			err = nil
		}
		return errors.Join(os.RemoveAll(dir), err)
	}
	m = &compatMachine{layout: Layout{State: dir, Runtime: dir, RAMFile: ram}, stderrPath: filepath.Join(dir, "stderr")}
	err = errors.Join(os.MkdirAll(env.RAMDir, 0o700), os.MkdirAll(m.layout.DisksDir(), 0o700), createSparseFile(ram, int64(hardware.RAMSize())))
	for _, d := range hardware.Disks {
		err = errors.Join(err, createSparseFile(m.layout.DiskFile(d, false).Path, compatDiskSize))
	}
	if hardware.HasTPM() { // there is no state to keep, so QEMU reaches swtpm directly
		err = errors.Join(err, os.Symlink(m.layout.TPMSocket(), m.layout.tpmRelaySocket()))
	}
	if hardware.CloudInit != nil {
		err = errors.Join(err, createSparseFile(m.layout.CloudInitSeedPath(), compatDiskSize))
	}
	if err != nil {
		return nil, nil, errors.Join(err, remove())
	}
	return m, remove, nil
}

// createSparseFile creates a file of the given size without allocating space.
func createSparseFile(path string, size int64) error {
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		return err
	}
	return os.Truncate(path, size)
}

func dialCompatMachine(ctx context.Context, socket string, exited <-chan struct{}) (*qmp.Client, error) {
	retry := time.NewTicker(10 * time.Millisecond)
	defer retry.Stop()
	for {
		client, err := qmp.Dial(ctx, socket, slog.New(slog.DiscardHandler))
		if err == nil {
			return client, nil
		}
		select {
		case <-exited:
			return nil, fmt.Errorf("%w: QEMU does not start", ErrQEMUIncompatible)
		case <-ctx.Done():
			return nil, fmt.Errorf("its monitor does not answer: %w", err)
		case <-retry.C:
		}
	}
}

// stderrSuffix returns the start of QEMU's standard error as a suffix for an error message, or ""
// if there is no output.
func (m *compatMachine) stderrSuffix() string {
	file, err := os.Open(m.stderrPath)
	if err != nil {
		return ""
	}
	defer file.Close()
	data, _ := io.ReadAll(io.LimitReader(file, 2000))
	text := strings.TrimSpace(string(data))
	if text == "" {
		return ""
	}
	return ": " + strings.ReplaceAll(text, "\n", "; ")
}
