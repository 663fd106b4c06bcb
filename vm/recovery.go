package vm

import (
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
	// retried.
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
	r.Action = orDefault(r.Action, RecoverResume)
	r.Attempts = orDefault(r.Attempts, defaultStartAttempts)
	r.BackoffSeconds = orDefault(r.BackoffSeconds, defaultStartBackoff)
	r.Failback = orDefault(r.Failback, FailbackNever)
	if r.Failback != FailbackNever {
		r.SettleSeconds = orDefault(r.SettleSeconds, defaultSettle)
	}
	r.After = append([]string(nil), r.After...)
	return r
}

// Limits of the Recovery fields.
const (
	maxPriority      = 1000
	maxAfter         = 64
	maxStartAttempts = 1000
	maxStartBackoff  = 600   // seconds
	maxSettle        = 86400 // seconds
)

func (s Spec) checkRecovery(f *problemList) {
	r := s.Recovery
	if len(r.ApartFrom) > maxAfter || slices.ContainsFunc(r.ApartFrom, func(name string) bool { return CheckGuestName(name) != nil || name == s.Name }) {
		f.add("recovery apart_from (--anti-affinity): use up to %d names of other guests", maxAfter)
	}
	if len(r.HostLabels) > maxAfter || slices.ContainsFunc(r.HostLabels, func(label string) bool { return strings.Index(label, "=") < 1 || len(label) > 255 }) {
		f.add("recovery host_labels (--host-label): use up to %d labels of the form KEY=VALUE", maxAfter)
	}
	switch r.Action {
	case RecoverResume, RecoverRestart, RecoverLeaveStopped:
	default:
		f.add("recovery action %q: use resume, restart or leave", r.Action)
	}
	if r.Priority < -maxPriority || r.Priority > maxPriority {
		f.add("recovery priority %d: use %d to %d", r.Priority, -maxPriority, maxPriority)
	}
	if r.Attempts < 1 || r.Attempts > maxStartAttempts {
		f.add("recovery attempts %d: use 1 to %d", r.Attempts, maxStartAttempts)
	}
	if !(r.BackoffSeconds >= 0 && r.BackoffSeconds <= maxStartBackoff) {
		f.add("recovery backoff_seconds %v: use more than 0, at most %d", r.BackoffSeconds, maxStartBackoff)
	}
	if !(r.SettleSeconds >= 0 && r.SettleSeconds <= maxSettle) {
		f.add("recovery settle_seconds %v (--failback-delay): use more than 0, at most %d", r.SettleSeconds, maxSettle)
	}
	switch {
	case r.Failback == FailbackNever:
	case r.Failback != FailbackWhenSynced:
		f.add("recovery failback %q: use never or when-synced", r.Failback)
	case !s.Protection.ResumesOnFailover():
		f.add("recovery failback when-synced needs protection resume, so that the guest can move without a shutdown")
	}
	s.checkAfter(f)
}

// checkAfter checks only the names in Recovery.After. Checking that the guests exist and form no
// cycle needs the whole cluster.
func (s Spec) checkAfter(f *problemList) {
	after := s.Recovery.After
	if len(after) > maxAfter {
		f.add("recovery after: %d guests are too many; the maximum is %d", len(after), maxAfter)
		return
	}
	for i, name := range after {
		switch {
		case name == s.Name:
			f.add("recovery after %q: a guest cannot wait for itself", name)
		case !guestNamePattern.MatchString(name):
			f.add("recovery after %q: this is not a valid guest name", name)
		case slices.Contains(after[:i], name):
			f.add("recovery after %q: it is named twice", name)
		}
	}
}
