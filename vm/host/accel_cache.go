package host

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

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

// writeAccelCache atomically replaces the cache file. It needs no fsync, because a reboot
// invalidates the cache.
func writeAccelCache(path string, m accelCacheEntry) error {
	data, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return fmt.Errorf("cache the KVM test result: %w", err)
	}
	f, err := os.CreateTemp(filepath.Dir(path), filepath.Base(path)+".*")
	if err != nil {
		return fmt.Errorf("cache the KVM test result: %w", err)
	}
	_, err = f.Write(data)
	if closeErr := f.Close(); err == nil {
		err = closeErr
	}
	if err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name())
		return fmt.Errorf("cache the KVM test result: %w", err)
	}
	return nil
}
