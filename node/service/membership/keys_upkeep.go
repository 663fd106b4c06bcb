package membership

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/events"
	"vmctl/node/registry"
	"vmctl/node/task"
)

const (
	// alarmKeys is active while a revocation or a rotation has not reached everybody.
	alarmKeys      = "keys-pending"
	keysAlarmDelay = time.Minute
	// maxPinsRetryDelay applies to former witnesses.
	maxPinsRetryDelay = 10 * time.Minute
)

// MaintainKeys completes the revocations and rotations in the keyring, wherever they began, until ctx is done.
func (s *Service) MaintainKeys(ctx context.Context) {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	tasks.Go(func() { s.spreadKeys(ctx) })
	tasks.Go(func() { s.watchPendingKeys(ctx) })
	tasks.Go(func() { s.afterEachChange(ctx, func() bool { return s.replaceAuthority(ctx) }) })
	task.ForEachOn(ctx, s.Peers.Members.Changed, func() (ids []string) {
		record, _ := s.Peers.Members.MembershipAndTLSIdentity()
		for _, w := range record.Witnesses {
			ids = append(ids, w.ID)
		}
		return ids
	}, s.informWitness)
}

// afterEachChange calls step now and after each change of the membership, and repeats it until it is done.
func (s *Service) afterEachChange(ctx context.Context, step func() (isDone bool)) {
	for ctx.Err() == nil {
		changed := s.Peers.Members.Changed()
		var retry <-chan time.Time
		if !step() {
			retry = time.After(watchInterval)
		}
		select {
		case <-changed:
		case <-retry:
		case <-ctx.Done():
		}
	}
}

// spreadKeys passes each change on to the other nodes and to this node's etcd member.
func (s *Service) spreadKeys(ctx context.Context) {
	last := s.Peers.Members.Keyring()
	s.afterEachChange(ctx, func() bool {
		keys := s.Peers.Members.Keyring()
		if keys.Digest() != last.Digest() || keys.WitnessDigest() != last.WitnessDigest() {
			s.Peers.TriggerSync()
			s.registry.FollowKeys()
		}
		if last.Pins != nil && keys.Authority.Rotation > last.Authority.Rotation {
			s.Journal.Record(events.Info, "keys-rotated", "", "this node has a new key, and the cluster a new CA")
		}
		last = keys
		return true
	})
}

// replaceAuthority makes the new CA if one is due. The reachable node with the lowest name does that. If two do, one CA prevails.
func (s *Service) replaceAuthority(ctx context.Context) (isDone bool) {
	members := s.Peers.Members
	record, _ := members.MembershipAndTLSIdentity()
	if !record.Keys.NeedsNewAuthority() {
		return true
	}
	precedes := func(node string) bool { return node < s.Node && !record.Keys.Pins[node].IsRevoked() }
	witness, err := currentWitness(ctx, members, s.core)
	if err != nil || s.checkMayChangeKeys("") != nil || len(unpinned(record, witness)) > 0 || slices.ContainsFunc(s.Peers.Reachable(), precedes) {
		return false
	}
	if record.Roster.IsActive() { // etcd may have the only copy of a setting, which only the present CA's key opens
		if _, err := pullSettings(ctx, s.Base, s.registry, registry.SettingsCursor{}); err != nil {
			return false
		}
	}
	if err := members.ReplaceAuthority(); err != nil {
		s.Journal.RecordThrottled(events.Warning, alarmKeys, "", "cannot replace the cluster's CA: "+err.Error())
	}
	return false
}

// informWitness sends the pins to a witness at the start and whenever they change.
func (s *Service) informWitness(ctx context.Context, witness string) {
	var sent string
	var failure error
	var retryAt time.Time
	delay := watchInterval
	s.afterEachChange(ctx, func() bool {
		digest := s.Peers.Members.Keyring().WitnessDigest()
		failure = cmp.Or(failure, s.reporter.witnessError(witness)) // a command may have tried since
		if digest == sent && (failure == nil || time.Now().Before(retryAt) && !s.isUrgent(ctx, witness)) {
			return failure == nil
		}
		sent, failure = digest, s.sendPins(ctx, witness)
		if delay = min(2*delay, maxPinsRetryDelay); failure == nil {
			delay = watchInterval
		}
		retryAt = time.Now().Add(delay)
		return failure == nil
	})
}

// isUrgent reports whether a witness is in use.
func (s *Service) isUrgent(ctx context.Context, witness string) bool {
	current, _ := currentWitness(ctx, s.Peers.Members, s.core)
	return current == witness
}

func (s *Service) sendPins(ctx context.Context, witness string) error {
	digest := s.Peers.Members.Keyring().WitnessDigest()
	err := s.Peers.Members.SendPins(ctx, witness)
	if ctx.Err() == nil {
		s.reporter.witnessErrors.Store(witness, pinsAttempt{digest, err})
	}
	return err
}

func (s *Service) watchPendingKeys(ctx context.Context) {
	completeAt := time.Now()
	task.Every(ctx, 2*time.Second, func() {
		var texts []string
		if s.checkMayChangeKeys("") == nil {
			for _, holdup := range s.reporter.keys(ctx).Pending {
				texts = append(texts, fmt.Sprintf("%s %s", holdup.Name, holdup.Reason))
			}
		}
		if len(texts) == 0 {
			completeAt = time.Now()
		} else if time.Since(completeAt) < keysAlarmDelay {
			return
		}
		s.Alarms.RaiseOrClear(alarmKeys, "", len(texts) > 0, "former keys may still be accepted: "+strings.Join(texts, "; "))
	})
}
