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

// How often it is asked: a QEMU may be upgraded at any time, on either side.
const (
	trialEvery      = 20 * time.Second
	trialRetryFirst = time.Second
	trialRetryLast  = 30 * time.Second
	// refusalLife is how long a refusal is believed: what kept a QEMU from loading a state
	// may have been the peer's at that moment, such as its lack of memory.
	refusalLife = 5 * time.Minute
)

// alarmTrial stands while the peer's QEMU would not load the guest's state.
const alarmTrial = "state-would-not-load"

// Trials holds what was found out, and has one trial made at a time: it costs half a
// second of a CPU.
type Trials struct {
	making    chan struct{} // has a token while one is made
	installed *vm.Installed

	mu    sync.Mutex
	known map[trialPair]knownVerdict
}

type knownVerdict struct {
	records.TrialVerdict
	at time.Time
}

// NewTrials knows nothing yet.
func NewTrials(installed *vm.Installed) *Trials {
	return &Trials{making: make(chan struct{}, 1), installed: installed, known: map[trialPair]knownVerdict{}}
}

// trialPair is what a verdict is about: a shape and the programs of both sides.
type trialPair struct{ shape, saves, loads string }

func (t *Trials) recall(pair trialPair) (records.TrialVerdict, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	verdict, ok := t.known[pair]
	return verdict.TrialVerdict, ok && (verdict.Loads || time.Since(verdict.at) < refusalLife)
}

// learn says whether the verdict is another one than before.
func (t *Trials) learn(pair trialPair, verdict records.TrialVerdict) (news bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	before, ok := t.known[pair]
	t.known[pair] = knownVerdict{verdict, time.Now()}
	return !ok || before.TrialVerdict != verdict
}

// KeepTried knows whether the peer could resume a running guest, while it runs.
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
			back := found.Reason != "" && !linked && now.Phase == state.Synced // the peer that could not be asked
			return now.Level() != level || back || !reflect.DeepEqual(shape, vm.Shape(now.Record.Spec))
		})
		cancel()
	}
}

// TryNow finds out whether the peer could resume the running guest as it is, whatever its
// protection. An error says why nobody knows.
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

// tellTrial tells people what a trial found out. What was known, to an earlier agent
// too, stays known while the peer cannot be asked: it is about programs, not about links.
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

// try asks the peer, and has it load a state if that is news.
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
