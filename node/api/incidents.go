package api

import (
	"context"
	"net/http"
	"net/url"
	"time"
)

// Values of VM.Health.
const (
	GuestRunning   = "running"
	GuestPaused    = "paused" // by a user or for a drill
	GuestStarting  = "starting"
	GuestStopped   = "stopped"     // and meant to be
	GuestDown      = "down"        // it should run, and does not
	GuestMayBeDown = "may-be-down" // it should run, and its owner or its QEMU does not answer
)

// Values of Protection.State.
const (
	ProtectionNone         = "none"         // the guest has no protection level
	ProtectionUnknown      = "unknown"      // its owner does not tell
	ProtectionNoReplica    = "no-replica"   // it has no usable replica
	ProtectionDisconnected = "disconnected" // its owner has no connection to the replica
	ProtectionOutdated     = "outdated"     // the replica lacks writes
	ProtectionResync       = "resync"       // the replica is catching up
	ProtectionBlocked      = "blocked"      // the replica's host lacks what Protection.Reason names
	ProtectionCurrent      = "current"      // the guest is stopped, and its replica has every write
	ProtectionBoots        = "boots"        // a failover boots the guest, as its level promises
	ProtectionBootsOnly    = "boots-only"   // a failover boots the guest, although its level promises more
	ProtectionResumes      = "resumes"      // a failover resumes the guest
)

// Values of VM.Actions in addition to the lifecycle operations.
const (
	ActionMigrate = "migrate"
	ActionClone   = "clone"
	ActionRemove  = "remove"
)

// These actions occur only in VM.Refusals, because they also depend on a snapshot or a target.
const (
	ActionCapture = "capture" // a snapshot or a backup
	ActionRestore = "restore"
)

// Values of Status.Health, the most serious first.
const (
	SiteGuestsDown      = "guests-down"
	SiteGuestsMayBeDown = "guests-may-be-down"
	SiteNeedsAttention  = "needs-attention"
	SiteTesting         = "testing" // a drill or a self-test explains all that is amiss
	SiteAlarmsUnknown   = "alarms-unknown"
	SiteUnprotected     = "unprotected" // no guest has a protection level
	SiteHealthy         = "healthy"
)

// Values of Incident.Cause and Failover.Cause.
const (
	CauseFailure  = "failure"
	CauseDrill    = "drill"
	CauseSelftest = "selftest"
	CauseManual   = "manual" // only of a failover
)

// SiteAlarm is an active alarm of any node.
type SiteAlarm struct {
	Node     string `json:"node"`
	Kind     string `json:"kind"`
	VM       string `json:"vm,omitempty"`
	Text     string `json:"text"`
	Since    Time   `json:"since"`
	Incident string `json:"incident,omitempty"` // the ID of the incident that explains it
}

// Incident is a host that is unreachable without notice, or a drill or self-test in progress, with its consequences.
type Incident struct {
	ID      string `json:"id"`
	Cause   string `json:"cause"`
	Host    string `json:"host"`
	VM      string `json:"vm,omitempty"` // the guest of a drill or self-test
	Since   Time   `json:"since,omitzero"`
	Summary string `json:"summary"`

	// The names of the affected guests.
	Down           []string `json:"down,omitempty"`
	MayBeDown      []string `json:"may_be_down,omitempty"`
	FailedOver     []string `json:"failed_over,omitempty"`
	Startable      []string `json:"startable,omitempty"`   // stopped on Host; a start takes them over
	Unavailable    []string `json:"unavailable,omitempty"` // stopped on Host, and not startable
	WithoutReplica []string `json:"without_replica,omitempty"`
	WithoutVote    []string `json:"without_vote,omitempty"`

	Next []NextStep `json:"next,omitempty"`
}

// NextStep is something that will happen in an incident, or that waits for an operator.
type NextStep struct {
	Kind    string  `json:"kind"`
	Text    string  `json:"text"`
	Seconds float64 `json:"seconds,omitempty"` // until it happens, if that is known
}

// Values of NextStep.Kind.
const (
	NextFailover       = "failover"
	NextInvestigate    = "investigate"
	NextPromote        = "promote"
	NextStartOnReturn  = "start-on-return"
	NextNewReplicas    = "new-replicas"
	NextResyncOnReturn = "resync-on-return"
	NextVoteOnReturn   = "vote-on-return"
	NextReplaceHost    = "replace-host"
)

// Failover is a change of a guest's owner that was no migration.
type Failover struct {
	VM      string `json:"vm"`
	From    string `json:"from,omitempty"`
	To      string `json:"to"`
	Cause   string `json:"cause"`
	Reason  string `json:"reason"` // what allowed it
	Outcome string `json:"outcome"`

	LastContact Time `json:"last_contact,omitzero"` // with From; in a drill, the last renewal of the lease
	Claimed     Time `json:"claimed"`
	Time        Time `json:"time"` // when To became the owner
	Running     Time `json:"running,omitzero"`

	Steps []Event `json:"steps"`
}

// Values of Failover.Outcome.
const (
	OutcomeResumed    = "resumed"
	OutcomeBooted     = "booted"
	OutcomeStopped    = "stopped" // the guest was not meant to run
	OutcomeNotStarted = "not-started"
)

func (b *Backend) listFailovers(r request) ([]Failover, error) {
	since, err := r.time("since")
	if err != nil {
		return nil, err
	}
	return b.Status.Failovers(r.Context(), since)
}

// Failovers returns the failovers after a time, newest first.
func (c *Client) Failovers(ctx context.Context, since time.Time) ([]Failover, error) {
	var list []Failover
	query := url.Values{"since": {since.Format(time.RFC3339Nano)}}
	err := c.call(ctx, http.MethodGet, "/v1/failovers?"+query.Encode(), nil, &list)
	return list, err
}
