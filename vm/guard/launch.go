package guard

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"vmctl/store/durable"
	"vmctl/vm/flash"
	"vmctl/vm/tpmrelay"
)

// maxSocketPath is the kernel's limit on the length of a unix socket path, excluding the NUL.
const maxSocketPath = 107

// GuestIdentity identifies the guest in messages and in the name of its systemd unit.
type GuestIdentity struct {
	Name string `json:"name"`
	UUID string `json:"uuid"`
}

// ProcessPriorities are process settings that the guard applies to QEMU. A nil field keeps the
// inherited value.
type ProcessPriorities struct {
	OOMScoreAdj *int `json:"oom_score_adj,omitempty"` // -1000 to 1000
	Nice        *int `json:"nice,omitempty"`          // -20 to 19
}

// LaunchConfig is the configuration of a guard. It is stored in a file with mode 0600, because
// arguments may contain secrets. A restarted agent reads the file to reattach to the guard.
type LaunchConfig struct {
	ID    string        `json:"id"` // unique per start; Start generates one if empty
	Guest GuestIdentity `json:"guest"`

	Argv []string `json:"argv"` // QEMU's command line
	Env  []string `json:"env"`  // nil inherits the guard's environment
	Dir  string   `json:"dir"`  // working directory; defaults to /

	ConfigPath string `json:"config_path"` // where this configuration is stored
	LogPath    string `json:"log_path"`    // receives the output of QEMU and the guard
	Socket     string `json:"socket"`      // the guard's control socket; at most 107 bytes
	QMPSocket  string `json:"qmp_socket"`  // QMP monitor reserved for the guard; if it is empty, the guard refuses checkpoint pauses
	ExitPath   string `json:"exit_path"`   // where the ExitRecord is written

	Epoch      uint64 `json:"epoch"`
	DeadlineNS int64  `json:"deadline_ns"` // CLOCK_BOOTTIME, or NoLeaseDeadline for no lease
	// Standby is set for a QEMU that waits with -incoming and does not run the guest yet.
	// Client.ActivateStandbyWithLease later gives it a lease, whose epoch must not be lower than
	// Epoch.
	Standby bool `json:"standby,omitempty"`

	// Isolation selects whether the guest is frozen (the default) or killed when its lease expires.
	// A standby QEMU has no lease until Client.ActivateStandbyWithLease is called.
	Isolation LeaseExpiryPolicy `json:"isolation,omitempty"`

	Sentinel *ActivityLogInvalidator `json:"sentinel,omitempty"`
	TPM      *tpmrelay.Config        `json:"tpm,omitempty"`
	Flash    *flash.Config           `json:"flash,omitempty"`

	Limits ProcessPriorities `json:"limits"`
	Jail   *Jail             `json:"jail,omitempty"` // nil runs QEMU as the guard's user, without a sandbox
	// StopTimeout is the time between SIGTERM and SIGKILL for QEMU when the guard itself receives a
	// termination signal. Zero means 10 s.
	StopTimeout time.Duration `json:"stop_timeout_ns,omitempty"`
}

// Validate returns an error that lists every invalid field.
func (l *LaunchConfig) Validate() error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	for _, p := range []struct{ name, path string }{
		{"config path", l.ConfigPath}, {"log path", l.LogPath},
		{"socket", l.Socket}, {"exit path", l.ExitPath},
	} {
		if !filepath.IsAbs(p.path) {
			bad("%s %q is not an absolute path", p.name, p.path)
		}
	}
	for _, s := range []string{l.Socket, l.QMPSocket} {
		if len(s) > maxSocketPath {
			bad("socket path %q is longer than %d bytes: use a shorter runtime directory", s, maxSocketPath)
		}
	}
	if len(l.Argv) == 0 || l.Argv[0] == "" {
		bad("there is no program to run")
	}
	if !isSafeToken(l.Guest.UUID) || !isSafeToken(l.ID) {
		bad("guest uuid %q and launch id %q must be 1 to 64 letters, digits, hyphens or underscores", l.Guest.UUID, l.ID)
	}
	if l.DeadlineNS <= 0 {
		bad("deadline %d is not positive", l.DeadlineNS)
	}
	if _, ok := l.Isolation.wireNumber(); !ok {
		bad("isolation %q is neither %s nor %s", l.Isolation, FreezeOnLeaseExpiry, KillOnLeaseExpiry)
	}
	if l.StopTimeout < 0 {
		bad("stop timeout %v is negative", l.StopTimeout)
	}
	return errors.Join(errs...)
}

func (l *LaunchConfig) effectiveStopTimeout() time.Duration {
	if l.StopTimeout == 0 {
		return 10 * time.Second
	}
	return l.StopTimeout
}

// isSafeToken reports whether s can be used unescaped in a protocol message and in a unit name.
func isSafeToken(s string) bool {
	return s != "" && len(s) <= 64 && strings.IndexFunc(s, func(r rune) bool {
		return (r < 'a' || r > 'z') && (r < 'A' || r > 'Z') && (r < '0' || r > '9') && r != '-' && r != '_'
	}) < 0
}

// writeLaunch atomically writes l to l.ConfigPath with mode 0600.
func writeLaunch(l LaunchConfig) error {
	data, err := json.MarshalIndent(l, "", "  ")
	if err != nil {
		return fmt.Errorf("write guard configuration: %w", err)
	}
	if err := writeFileAtomic(l.ConfigPath, data); err != nil {
		return fmt.Errorf("write guard configuration: %w", err)
	}
	return nil
}

// readLaunch reads and validates a guard configuration file.
func readLaunch(path string) (LaunchConfig, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return LaunchConfig{}, fmt.Errorf("read guard configuration: %w", err)
	}
	return decodeLaunch(path, data)
}

func decodeLaunch(path string, data []byte) (LaunchConfig, error) {
	var l LaunchConfig
	if err := json.Unmarshal(data, &l); err != nil {
		return LaunchConfig{}, fmt.Errorf("read guard configuration %s: %w", path, err)
	}
	if err := l.Validate(); err != nil {
		return LaunchConfig{}, fmt.Errorf("guard configuration %s: %w", path, err)
	}
	return l, nil
}

// writeFileAtomic atomically replaces path with a file of mode 0600. The caller must be the only
// writer: the temporary file has a fixed name, so the next call reuses what a killed writer left
// behind. There is no fsync, because a guard's files are irrelevant after a reboot.
func writeFileAtomic(path string, data []byte) error {
	return durable.FileSystem{}.Replace(path, func(file *durable.File) error {
		_, err := file.Write(data)
		return err
	})
}
