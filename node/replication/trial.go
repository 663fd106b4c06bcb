package replication

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/transport"
	"vmctl/snapshot/wire"
	"vmctl/vm"
)

// The compatibility check is repeated, because QEMU may be upgraded on either node at any time.
const (
	trialEvery      = 20 * time.Second
	trialRetryFirst = time.Second
	trialRetryLast  = 30 * time.Second
	// refusalTTL is how long a negative verdict is cached. The load may have failed for a temporary
	// reason, such as a lack of memory on the peer.
	refusalLife = 5 * time.Minute
)

// alarmIncompatible is raised while the peer's QEMU cannot load the guest's state.
const alarmTrial = "state-would-not-load"

// CompatChecker caches the verdicts of compatibility checks, which test whether the peer's QEMU can
// load a guest's state. It allows one check at a time, because each costs half a CPU second.
type Trials struct {
	making    chan struct{} // semaphore of capacity 1
	installed *vm.Installed

	mu    sync.Mutex
	known map[trialPair]knownVerdict
}

type knownVerdict struct {
	records.TrialVerdict
	at time.Time
}

// NewCompatChecker returns a CompatChecker with an empty cache.
func NewTrials(installed *vm.Installed) *Trials {
	return &Trials{making: make(chan struct{}, 1), installed: installed, known: map[trialPair]knownVerdict{}}
}

// compatKey identifies a verdict by the virtual hardware and the QEMU builds that save and load the
// state.
type trialPair struct{ shape, saves, loads string }

func (t *Trials) recall(pair trialPair) (records.TrialVerdict, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	verdict, ok := t.known[pair]
	return verdict.TrialVerdict, ok && (verdict.Loads || time.Since(verdict.at) < refusalLife)
}

// store caches a verdict and reports whether it is new or differs from the previous verdict.
func (t *Trials) learn(pair trialPair, verdict records.TrialVerdict) (news bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	before, ok := t.known[pair]
	t.known[pair] = knownVerdict{verdict, time.Now()}
	return !ok || before.TrialVerdict != verdict
}

// WatchCompat periodically checks whether the peer could resume the running guest, until ctx is
// canceled.
func (s *Side) KeepTried(ctx context.Context) {
	name := s.guest.Name()
	defer s.endAlarms(alarmTrial)
	s.guest.Change(func(s *state.State) { s.Trial = api.Trial{State: api.TrialUnknown} })
	retry := trialRetryFirst
	letBegin(ctx, s.guest.Now().Machine)
	for ctx.Err() == nil {
		found, wait := api.Trial{State: api.TrialUnknown}, trialEvery
		shape := vm.Shape(s.guest.Spec())
		level, linked := s.level(), s.guest.Now().Phase == state.Synced
		if (vm.Protection{Level: level}).Resumes() {
			verdict, err := s.try(ctx)
			switch {
			case err != nil:
				found.Reason, wait, retry = events.OneLine(err.Error()), retry, min(2*retry, trialRetryLast)
			case verdict.Loads:
				found.State, retry = api.TrialLoads, trialRetryFirst
			default:
				found.State, found.Reason, retry = api.TrialRefused, events.OneLine(verdict.Reason), trialRetryFirst
			}
		}
		if ctx.Err() != nil {
			return
		}
		s.tellTrial(name, found)
		soon, cancel := context.WithTimeout(ctx, wait)
		_ = s.guest.Await(soon, func(now *state.State) bool {
			back := found.Reason != "" && !linked && now.Phase == state.Synced // the unreachable peer is back
			return now.Level() != level || back || !reflect.DeepEqual(shape, vm.Shape(now.Record.Spec))
		})
		cancel()
	}
}

// CheckCompat checks whether the peer could resume the running guest, whatever its protection
// level. An error means that no verdict could be obtained.
func (s *Side) TryNow(ctx context.Context) (api.Trial, error) {
	verdict, err := s.try(ctx)
	switch {
	case err != nil:
		return api.Trial{State: api.TrialUnknown}, err
	case verdict.Loads:
		return api.Trial{State: api.TrialLoads}, nil
	}
	return api.Trial{State: api.TrialRefused, Reason: events.OneLine(verdict.Reason)}, nil
}

// reportCompat publishes the result of a check and updates the alarm. An earlier verdict, even one
// from a previous agent, stands while the peer is unreachable, because it depends on the QEMU
// builds and not on the link.
func (s *Side) tellTrial(name string, found api.Trial) {
	now := s.guest.Now()
	unasked := found.State == api.TrialUnknown && now.Record.Spec.Protection.Resumes()
	if unasked && now.Trial.State != api.TrialUnknown {
		return
	}
	s.guest.Change(func(s *state.State) { s.Trial = found })
	if unasked {
		return
	}
	s.host.Alarms.Set(alarmTrial, name, found.State == api.TrialRefused,
		fmt.Sprintf("after a takeover, the peer could only boot %s from its disks, not resume it: %s. Install the same QEMU on both nodes, and use a CPU model that both hosts support", name, found.Reason))
}

// runCompatCheck asks the peer for its QEMU build and, unless a verdict is cached, has it load a
// test state.
func (s *Side) try(ctx context.Context) (verdict records.TrialVerdict, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("test whether the peer can resume the guest: %w", err)
		}
	}()
	if err := s.host.Peer.Said().Understands(s.guest.Spec()); err != nil {
		return verdict, err
	}
	record := s.guest.Now().Record
	t, shape := s.host.Trials, vm.Shape(record.Spec)
	select {
	case t.making <- struct{}{}:
		defer func() { <-t.making }()
	case <-ctx.Done():
		return verdict, context.Cause(ctx)
	}
	ctx, cancel := context.WithTimeout(ctx, 3*vm.TrialBound)
	defer cancel()
	conn, err := s.host.Peer.Dial(ctx, records.PurposeTrial, s.guest.ID, wire.Options{ReadTimeout: 2 * vm.TrialBound, WriteTimeout: 10 * time.Second})
	if err != nil {
		return verdict, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	var self records.TrialSelf
	if err := transport.Ask(conn, records.TrialQuestion{Spec: record.Revision()}, &self); err != nil {
		return verdict, err
	}
	pair := trialPair{shape: vm.Key(shape), loads: self.QEMU}
	if pair.saves, err = t.installed.Identity(); err != nil {
		return verdict, err
	}
	if verdict, ok := t.recall(pair); ok {
		return verdict, nil
	}
	saved, err := vm.Save(ctx, s.host.Place, shape)
	if err != nil {
		return verdict, err
	}
	if err := transport.Ask(conn, saved, &verdict); err != nil {
		return verdict, err
	}
	if verdict.QEMU != pair.loads {
		return verdict, errors.New("the QEMU of the peer has changed")
	}
	if !verdict.Loads && pair.shape != vm.Key(vm.Shape(s.guest.Spec())) { // the peer may have had the new spec
		return verdict, errors.New("the guest's hardware changed during the test")
	}
	if !t.learn(pair, verdict) {
		return verdict, nil
	}
	name := s.guest.Name()
	outcome := "the peer's QEMU can load the state of " + name
	if !verdict.Loads {
		outcome = fmt.Sprintf("the peer's QEMU cannot load the state of %s: %s", name, verdict.Reason)
	}
	s.host.Journal.Record(events.Info, "state-tried", name, outcome)
	return verdict, nil
}
