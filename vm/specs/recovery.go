package specs

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

// Recovery is the policy for starting a guest, for its failover to the peer and for its failback.
// The names in After and ApartFrom are those of other guests in the cluster.
type Recovery struct {
	// Action is what the peer does when the guest's host has failed: resume the guest, boot it, or
	// leave it stopped.
	Action string `yaml:"action,omitempty" json:"action" msgpack:"action,omitempty"`
	// Priority orders starts, highest first.
	Priority int `yaml:"priority,omitempty" json:"priority,omitempty" msgpack:"priority,omitempty"`
	// After names the guests that must be running, on either node, before this guest starts.
	After []string `yaml:"after,omitempty" json:"after,omitempty" msgpack:"after,omitempty"`
	// Attempts is the number of consecutive failed starts after which the guest is no longer
	// retried, or UnlimitedAttempts.
	Attempts int `yaml:"attempts,omitempty" json:"attempts,omitempty" msgpack:"attempts,omitempty"`
	// BackoffSeconds is the delay after the first failed start. It doubles with each further
	// failure.
	BackoffSeconds float64 `yaml:"backoff_seconds,omitempty" json:"backoff_seconds,omitempty" msgpack:"backoff_seconds,omitempty"`
	Failback       string  `yaml:"failback,omitempty" json:"failback" msgpack:"failback,omitempty"`
	// SettleSeconds is how long the cluster must have been healthy before the guest fails back to
	// its Home node.
	SettleSeconds float64 `yaml:"settle_seconds,omitempty" json:"settle_seconds,omitempty" msgpack:"settle_seconds,omitempty"`
	// Home is the node on which the guest was created or to which the user last moved it.
	Home string `yaml:"home,omitempty" json:"home,omitempty" msgpack:"home,omitempty"`
	// The balancer never moves a Pinned guest, and never moves a guest to a host that has one of
	// the guests named in ApartFrom (anti-affinity).
	Pinned    bool     `yaml:"pinned,omitempty" json:"pinned,omitempty" msgpack:"pinned,omitempty"`
	ApartFrom []string `yaml:"apart_from,omitempty" json:"apart_from,omitempty" msgpack:"apart_from,omitempty"`
	// HostLabels lists the labels, as KEY=VALUE, that a node must have for vmctl to choose it for the guest.
	HostLabels []string `yaml:"host_labels,omitempty" json:"host_labels,omitempty" msgpack:"host_labels,omitempty"`
}

// UnlimitedAttempts is the number of attempts that stands for no limit.
const UnlimitedAttempts = 1000

// Values of Recovery.Action.
const (
	RecoverResume       = "resume"
	RecoverRestart      = "restart"
	RecoverLeaveStopped = "leave"
)

// Values of Recovery.Failback.
const (
	FailbackNever      = "never"
	FailbackWhenSynced = "when-synced"
)

// StartBackoff returns the delay after the first failed start.
func (r Recovery) StartBackoff() time.Duration { return seconds(r.BackoffSeconds) }

// FailbackDelay returns how long the cluster must have been healthy before the guest fails back to
// its Home node.
func (r Recovery) FailbackDelay() time.Duration { return seconds(r.SettleSeconds) }

// WithDefaults returns the policy with all unset fields filled in.
func (r Recovery) WithDefaults() Recovery {
	r.Action = cmp.Or(r.Action, RecoverResume)
	r.Attempts = cmp.Or(r.Attempts, defaultStartAttempts)
	r.BackoffSeconds = cmp.Or(r.BackoffSeconds, defaultStartBackoff)
	r.Failback = cmp.Or(r.Failback, FailbackNever)
	if r.Failback != FailbackNever {
		r.SettleSeconds = cmp.Or(r.SettleSeconds, defaultSettle)
	}
	r.After = append([]string(nil), r.After...)
	return r
}

// Limits of the Recovery fields.
const (
	maxPriority      = 1000
	maxAfter         = 64
	maxStartAttempts = UnlimitedAttempts
	maxStartBackoff  = 600   // seconds
	maxSettle        = 86400 // seconds
)

func (s Spec) checkRecovery(f *Problems) {
	r := s.Recovery
	if len(r.ApartFrom) > maxAfter || slices.ContainsFunc(r.ApartFrom, func(name string) bool { return CheckGuestName(name) != nil || name == s.Name }) {
		f.Add("recovery apart_from (--anti-affinity): use up to %d names of other guests", maxAfter)
	}
	if len(r.HostLabels) > maxAfter || slices.ContainsFunc(r.HostLabels, func(label string) bool { return strings.Index(label, "=") < 1 || len(label) > 255 }) {
		f.Add("recovery host_labels (--host-label): use up to %d labels of the form KEY=VALUE", maxAfter)
	}
	switch r.Action {
	case RecoverResume, RecoverRestart, RecoverLeaveStopped:
	default:
		f.Add("recovery action %q: use resume, restart or leave", r.Action)
	}
	if r.Priority < -maxPriority || r.Priority > maxPriority {
		f.AddAt("recovery.priority", "recovery priority %d: use %d to %d", r.Priority, -maxPriority, maxPriority)
	}
	if r.Attempts < 1 || r.Attempts > maxStartAttempts {
		f.Add("recovery attempts %d: use 1 to %d", r.Attempts, maxStartAttempts)
	}
	if !(r.BackoffSeconds >= 0 && r.BackoffSeconds <= maxStartBackoff) {
		f.Add("recovery backoff_seconds %v: use more than 0, at most %d", r.BackoffSeconds, maxStartBackoff)
	}
	if !(r.SettleSeconds >= 0 && r.SettleSeconds <= maxSettle) {
		f.Add("recovery settle_seconds %v (--failback-delay): use more than 0, at most %d", r.SettleSeconds, maxSettle)
	}
	switch {
	case r.Failback == FailbackNever:
	case r.Failback != FailbackWhenSynced:
		f.AddAt("recovery.failback", "recovery failback %q: use never or when-synced", r.Failback)
	case s.Protection.Level != ProtectRestart && !s.Protection.ResumesOnFailover():
		f.AddAt("recovery.failback", "recovery failback when-synced needs protection resume, restart or ft, because it waits for a replica on the home node")
	case s.HasDevice(PCIDevice):
		f.AddAt("recovery.failback", "recovery failback when-synced: a guest with a PCI device cannot move without a shutdown")
	}
	s.checkAfter(f)
}

// checkAfter checks only the names in Recovery.After. Checking that the guests exist and form no
// cycle needs the whole cluster.
func (s Spec) checkAfter(f *Problems) {
	after := s.Recovery.After
	if len(after) > maxAfter {
		f.Add("recovery after: %d guests are too many; the maximum is %d", len(after), maxAfter)
		return
	}
	for i, name := range after {
		switch {
		case name == s.Name:
			f.Add("recovery after %q: a guest cannot wait for itself", name)
		case !guestNamePattern.MatchString(name):
			f.Add("recovery after %q: this is not a valid guest name", name)
		case slices.Contains(after[:i], name):
			f.Add("recovery after %q: it is named twice", name)
		}
	}
}

// Restart is the policy for restarting a guest on this host after it has exited.
type Restart struct {
	Policy string `yaml:"policy,omitempty" json:"policy" msgpack:"policy"`
	// Attempts is the maximum number of restarts within WindowSeconds, or UnlimitedAttempts.
	Attempts      int     `yaml:"attempts,omitempty" json:"attempts,omitempty" msgpack:"attempts,omitempty"`
	WindowSeconds float64 `yaml:"window_seconds,omitempty" json:"window_seconds,omitempty" msgpack:"window_seconds,omitempty"`
	// BackoffSeconds is the delay before the first restart. It doubles with each further restart in
	// the window.
	BackoffSeconds float64 `yaml:"backoff_seconds,omitempty" json:"backoff_seconds,omitempty" msgpack:"backoff_seconds,omitempty"`
	// OnCrash selects the state from which a crashed guest restarts. Empty means OnCrashReboot.
	OnCrash string `yaml:"on_crash,omitempty" json:"on_crash,omitempty" msgpack:"on_crash,omitempty"`
	// SilenceSeconds is how long a guest may show no sign of life before it counts as crashed. It
	// applies only if OnCrash is set.
	SilenceSeconds float64 `yaml:"silence_seconds,omitempty" json:"silence_seconds,omitempty" msgpack:"silence_seconds,omitempty"`
	// StopTimeoutSeconds is how long the guest may take to shut down. Zero selects the default for its OS; see Spec.StopTimeout.
	StopTimeoutSeconds float64 `yaml:"stop_timeout_seconds,omitempty" json:"stop_timeout_seconds,omitempty" msgpack:"stop_timeout_seconds,omitempty"`
}

const (
	defaultStopTimeout = time.Minute
	windowsStopTimeout = 10 * time.Minute // Windows installs updates while it shuts down
	maxStopTimeout     = 24 * time.Hour
)

// StopTimeout returns how long the guest may take to shut down before it is killed.
func (s Spec) StopTimeout() time.Duration {
	switch {
	case s.Restart.StopTimeoutSeconds > 0:
		return seconds(s.Restart.StopTimeoutSeconds)
	case s.OS == OSWindows:
		return windowsStopTimeout
	}
	return defaultStopTimeout
}

// Values of Restart.Policy.
const (
	RestartNever     = "never"
	RestartOnFailure = "on-failure"
	RestartAlways    = "always"
)

// Values of Restart.OnCrash.
const (
	OnCrashReboot           = "restart"  // boot the guest
	OnCrashResumeCheckpoint = "resume"   // resume on the peer from the last checkpoint
	OnCrashRestoreSnapshot  = "snapshot" // restore the last snapshot that includes memory
)

// WithDefaults returns the policy with all unset fields filled in.
func (r Restart) WithDefaults() Restart {
	r.Policy = cmp.Or(r.Policy, RestartOnFailure)
	if r.Policy != RestartNever {
		r.Attempts = cmp.Or(r.Attempts, defaultRestartAttempts)
		r.WindowSeconds = cmp.Or(r.WindowSeconds, defaultRestartWindow)
		r.BackoffSeconds = cmp.Or(r.BackoffSeconds, defaultRestartBackoff)
	}
	return r
}

// Window returns the period in which a guest is restarted at most Attempts times.
func (r Restart) Window() time.Duration { return seconds(r.WindowSeconds) }

// Backoff returns the delay before the first restart.
func (r Restart) Backoff() time.Duration { return seconds(r.BackoffSeconds) }

// LivenessTimeout returns how long a guest may show no sign of life before it counts as crashed.
// Zero disables the check.
func (r Restart) LivenessTimeout() time.Duration {
	if r.OnCrash == "" || r.Policy == RestartNever {
		return 0
	}
	return seconds(cmp.Or(r.SilenceSeconds, defaultSilence))
}

func (s Spec) checkRestart(f *Problems) {
	if s.Isolation != OnLeaseExpiryFreeze && s.Isolation != OnLeaseExpiryKill && s.Isolation != "" {
		f.Add("isolation %q: use freeze or stop", s.Isolation)
	}
	if s.Template && s.Autostart {
		f.AddAt("autostart", "autostart: a template cannot be started")
	}
	r := s.Restart
	switch r.Policy {
	case RestartNever, RestartOnFailure, RestartAlways:
	default:
		f.Add("restart policy %q: use never, on-failure or always", r.Policy)
	}
	switch r.OnCrash {
	case "", OnCrashReboot, OnCrashRestoreSnapshot:
	case OnCrashResumeCheckpoint:
		if !s.Protection.ResumesOnFailover() {
			f.Add("restart on_crash resume: only a guest with protection resume or ft has checkpoints; use --on-crash restart or snapshot")
		}
	default:
		f.Add("restart on_crash %q: use restart, resume or snapshot", r.OnCrash)
	}
	if r.Attempts < 0 || r.Attempts > 1000 {
		f.Add("restart attempts %d: use 1 to 1000", r.Attempts)
	}
	if !(r.StopTimeoutSeconds >= 0 && r.StopTimeoutSeconds <= maxStopTimeout.Seconds()) {
		f.AddAt("restart.stop_timeout_seconds", "restart stop_timeout_seconds %v (--stop-timeout): use more than 0, at most a day", r.StopTimeoutSeconds)
	}
	if s := r.SilenceSeconds; s != 0 && (r.OnCrash == "" || s < minSilence) {
		f.Add("restart silence_seconds %v (--hang-timeout): use %v at least, with on_crash (--on-crash)", s, minSilence)
	}
	for name, seconds := range map[string]float64{"silence_seconds": r.SilenceSeconds, "backoff_seconds": r.BackoffSeconds, "window_seconds": r.WindowSeconds} {
		if !(seconds >= 0 && seconds <= 30*86400) {
			f.Add("restart %s %v%s: use more than 0, at most 30 days", name, seconds, flagSuffix(name))
		}
	}
}

func seconds(n float64) time.Duration { return time.Duration(n * float64(time.Second)) }
