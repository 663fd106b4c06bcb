package host

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/renameio/v2"
	"golang.org/x/sys/unix"
)

// AccelDetector tracks which accelerator works on this host. It probes KVM repeatedly until the
// result is conclusive.
type AccelDetector struct {
	cachePath string // cache file; if it is unusable, KVM is just probed again
	cacheKey  accelCacheKey
	probe     kvmProbe
	log       *slog.Logger

	mu          sync.Mutex
	result      AccelProbeResult
	resolveOnce sync.Once
	resolved    chan struct{} // closed once the result is conclusive or the longest probe was inconclusive
	probeNow    chan struct{} // requests the next probe at once, because a caller is waiting for the result
}

// kvmProbe runs the test guest for at most timeout; see ProbeKVM.
type kvmProbe func(ctx context.Context, timeout time.Duration) (AccelProbeResult, error)

// DetectAccel returns a detector with an initial result, taken from the file at cachePath or from a
// probe of at most three seconds. The cache is valid until the host reboots or its kernel, KVM
// modules, QEMU or firmware change. An inconclusive result stays pending until ProbeUntilConclusive
// resolves it. DetectAccel fails only if ctx ends or QEMU cannot be started.
func DetectAccel(ctx context.Context, cachePath, qemuPath, firmwarePath string, log *slog.Logger) (*AccelDetector, error) {
	probe := func(ctx context.Context, timeout time.Duration) (AccelProbeResult, error) {
		return ProbeKVM(ctx, qemuPath, firmwarePath, timeout)
	}
	return detectAccel(ctx, cachePath, currentAccelCacheKey(ctx, qemuPath, firmwarePath), kvmDeviceProblem("/dev/kvm") == "", log, probe)
}

// detectAccel implements DetectAccel. The cache is used only if deviceOK reports that /dev/kvm is
// usable.
func detectAccel(ctx context.Context, path string, s accelCacheKey, deviceOK bool, log *slog.Logger, probe kvmProbe) (*AccelDetector, error) {
	d := &AccelDetector{cachePath: path, cacheKey: s, probe: probe, log: log, resolved: make(chan struct{}), probeNow: make(chan struct{}, 1)}
	if r, ok := readAccelCache(path, s); ok && deviceOK {
		d.setResult(r, quickProbeTimeout)
		return d, nil
	}
	return d, d.probeAndCache(ctx, quickProbeTimeout)
}

func (d *AccelDetector) probeAndCache(ctx context.Context, timeout time.Duration) error {
	r, err := d.probe(ctx, timeout)
	if err != nil {
		return err
	}
	d.setResult(r, timeout)
	if r.Pending || r.Passing {
		return nil
	}
	if err := writeAccelCache(d.cachePath, accelCacheEntry{Subject: d.cacheKey, AccelProbeResult: r}); err != nil {
		d.log.Warn("cannot cache the KVM test result; the next start tests KVM again", "error", err)
	}
	return nil
}

func (d *AccelDetector) setResult(r AccelProbeResult, timeout time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if r != d.result {
		r.logTo(d.log)
	}
	d.result = r
	if !r.Pending || timeout >= maxProbeTimeout {
		d.resolveOnce.Do(func() { close(d.resolved) })
	}
}

// LatestResult returns the latest result without blocking.
func (d *AccelDetector) LatestResult() AccelProbeResult {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.result
}

// WaitForResult returns the latest result. If the result is inconclusive, the call first waits up
// to timeout for ProbeUntilConclusive, which must be running, to resolve it. The call does not wait
// once a probe with the longest timeout has been inconclusive. If the last probe failed for a
// transient reason, the call first probes KVM again.
func (d *AccelDetector) WaitForResult(ctx context.Context, timeout time.Duration) AccelProbeResult {
	if d.LatestResult().Passing {
		if err := d.probeAndCache(ctx, quickProbeTimeout); err != nil && ctx.Err() == nil {
			d.log.Warn("cannot test KVM; will retry", "error", err)
		}
	}
	select {
	case d.probeNow <- struct{}{}:
	default:
	}
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-d.resolved:
	case <-timer.C:
	case <-ctx.Done():
	}
	return d.LatestResult()
}

// ProbeUntilConclusive probes KVM until the result is neither inconclusive nor a transient failure,
// or ctx ends. The probe timeout grows while the result is inconclusive. The backoff between probes
// grows to ten minutes, and is skipped while a caller is waiting for the result.
func (d *AccelDetector) ProbeUntilConclusive(ctx context.Context) {
	const maxBackoff = 10 * time.Minute
	timeout, backoff := quickProbeTimeout, quickProbeTimeout
	for r := d.LatestResult(); r.Pending || r.Passing; r = d.LatestResult() {
		timer := time.NewTimer(backoff)
		select {
		case <-timer.C:
		case <-d.probeNow:
		case <-ctx.Done():
		}
		timer.Stop()
		if ctx.Err() != nil {
			return
		}
		if backoff = min(3*backoff, maxBackoff); r.Pending {
			timeout = min(3*timeout, maxProbeTimeout)
		}
		if err := d.probeAndCache(ctx, timeout); err != nil && ctx.Err() == nil {
			d.log.Warn("cannot test KVM; will retry", "error", err)
		}
	}
}

// accelCacheKey holds everything that a cached KVM probe result depends on.
type accelCacheKey struct {
	BootID   string   `json:"boot_id"`
	Kernel   string   `json:"kernel"`
	Modules  []string `json:"modules"`
	QEMU     string   `json:"qemu"`     // path and version string
	Firmware string   `json:"firmware"` // path, size and modification time
	Guest    string   `json:"guest"`    // hash of the test guest
	Rule     int      `json:"rule"`     // probeRuleVersion at the time of the probe
}

// probeRuleVersion must be increased whenever the rules for judging the KVM test guest's run
// change, so that cached results are discarded.
const probeRuleVersion = 2

// accelCacheEntry is the content of the cache file.
type accelCacheEntry struct {
	Subject accelCacheKey `json:"subject"`
	AccelProbeResult
}

func currentAccelCacheKey(ctx context.Context, qemu, firmware string) accelCacheKey {
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	hash := sha256.Sum256(guestImage)
	s := accelCacheKey{
		BootID: strings.TrimSpace(string(boot)), QEMU: qemu, Firmware: firmware, Guest: hex.EncodeToString(hash[:8]), Rule: probeRuleVersion,
	}
	var u unix.Utsname
	if err := unix.Uname(&u); err == nil {
		s.Kernel = unix.ByteSliceToString(u.Release[:]) + " " + unix.ByteSliceToString(u.Version[:])
	}
	s.Modules, _ = filepath.Glob("/sys/module/kvm*")
	versionCtx, cancel := context.WithTimeout(ctx, quickProbeTimeout)
	defer cancel()
	if out, err := exec.CommandContext(versionCtx, qemu, "--version").Output(); err == nil {
		version, _, _ := strings.Cut(string(out), "\n")
		s.QEMU += " " + version
	}
	if info, err := os.Stat(firmware); err == nil {
		s.Firmware += fmt.Sprintf(" %d %s", info.Size(), info.ModTime().UTC().Format(time.RFC3339Nano))
	}
	return s
}

func (s accelCacheKey) equal(t accelCacheKey) bool {
	return s.BootID != "" && s.BootID == t.BootID && s.Kernel == t.Kernel && slices.Equal(s.Modules, t.Modules) &&
		s.QEMU == t.QEMU && s.Firmware == t.Firmware && s.Guest == t.Guest && s.Rule == t.Rule
}

func readAccelCache(path string, s accelCacheKey) (AccelProbeResult, bool) {
	data, err := os.ReadFile(path)
	if err != nil {
		return AccelProbeResult{}, false
	}
	var m accelCacheEntry
	if json.Unmarshal(data, &m) != nil || !m.Subject.equal(s) || (m.Accel != KVM && m.Accel != TCG) {
		return AccelProbeResult{}, false
	}
	return m.AccelProbeResult, true
}

// writeAccelCache atomically replaces the cache file. Its directory is not synced, because a reboot
// invalidates the cache.
func writeAccelCache(path string, m accelCacheEntry) error {
	data, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return fmt.Errorf("cache the KVM test result: %w", err)
	}

	err = renameio.WriteFile(path, data, 0o600, renameio.WithTempDir(filepath.Dir(path)))
	if err != nil {
		return fmt.Errorf("cache the KVM test result: %w", err)
	}
	return nil
}
