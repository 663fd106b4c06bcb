package replication

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"unicode"

	"vmctl/node/events"
	"vmctl/node/state"
)

// statusReporter shows the user how replication fares: the replica's phase, the reason for it, and the alarms. It decides
// nothing about a failover.
type statusReporter struct {
	guest *state.Guest
	host  *Service

	partner interface {
		ReplicaNode() string
	}

	mu         sync.Mutex
	stopReason string // why replication last stopped; cleared when the replica is in sync again
	// reported holds the causes that have had their event since the replica was last in sync.
	reported map[string]bool
}

func (s *statusReporter) onReplicationLost(err error) {
	partner := s.guest.DescribePartner()
	reason := "the connection to " + partner + " was lost"
	isUnreachable := !s.host.Peers.IsReachable(s.partner.ReplicaNode())
	if dial, ok := errors.AsType[*net.OpError](err); ok && dial.Op == "dial" {
		isUnreachable = true
		reason = fmt.Sprintf("%s cannot be reached at %v (%v)", partner, dial.Addr, cmp.Or(errors.Unwrap(dial.Err), dial.Err))
	} else if err != nil {
		reason = events.JoinLines(err.Error())
	}
	s.setStopReason(reason)
	s.guest.SetReplicationPhaseOutdated(reason)
	if s.isNews(reason, isUnreachable) {
		s.host.Journal.Record(events.Warning, "replication-lost", s.guest.Name(), "replication to "+partner+" has stopped: "+reason)
	}
}

// maxReportedCauses limits the events about one interruption of the replication.
const maxReportedCauses = 16

// isNews reports whether a reason deserves an event. The errors of the calls to a host that is off vary at random, and all mean the same.
func (s *statusReporter) isNews(reason string, isUnreachable bool) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	cause := withoutNumbers(reason)
	if s.reported[cause] || len(s.reported) >= maxReportedCauses || (isUnreachable && len(s.reported) > 0) {
		return false
	}
	if s.reported == nil {
		s.reported = map[string]bool{}
	}
	s.reported[cause] = true
	return true
}

// setStopReason records why replication stopped, or with "" that the replica is in sync.
func (s *statusReporter) setStopReason(reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.stopReason = reason
	if reason == "" {
		s.reported = nil
	}
}

// lastStopReason returns why replication last stopped, or "" if the replica has been in sync since.
func (s *statusReporter) lastStopReason() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.stopReason
}

// beginAttempt sets the replication phase for a new attempt to connect and resync. If the partner is
// reachable, it also clears the previous attempt's error from the status. Any other reason for the
// outdated replica, such as a disk resize, stays in the status.
func (s *statusReporter) beginAttempt(phase state.ReplicationPhase) {
	stopReason, reachable := s.lastStopReason(), phase == state.Resync || s.host.Peers.IsReachable(s.partner.ReplicaNode())
	s.guest.BeginReplicationAttempt(phase, reachable, stopReason)
}

// endFirstRound shows the replica as synced again. Only the link of the disks changes its state in the lease record.
func (s *statusReporter) endFirstRound() {
	if now := s.guest.State(); now.ReplicationPhase() == state.Resync && now.IsReplicaInSyncConfirmed() {
		s.guest.MarkReplicaSynced()
	}
}

// OnMemoryArrived shows the replica as synced after a post-copy migration, if it needs no checkpoints.
func (s *statusReporter) OnMemoryArrived() {
	if !s.guest.Spec().Protection.ResumesOnFailover() {
		s.endFirstRound()
	}
}

// withoutNumbers strips the digits from text, so that failures with the same cause compare equal.
func withoutNumbers(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsDigit(r) {
			return -1
		}
		return r
	}, text)
}
