package replication

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// The compatibility check is repeated, because QEMU may be upgraded on either node at any time.
const (
	compatCheckInterval = 20 * time.Second
	minCompatRetryDelay = time.Second
	maxCompatRetryDelay = 30 * time.Second
	// refusalTTL is how long to cache the result that the partner's QEMU cannot load a guest's state.
	// The load may have failed for a temporary reason, such as a lack of memory on the partner.
	refusalTTL = 5 * time.Minute
)

// alarmIncompatible is raised while the partner's QEMU cannot load the guest's state.
const alarmIncompatible = "state-would-not-load"

// compatChecker caches the verdicts of compatibility checks, which test whether the partner's QEMU
// can load a guest's state. It allows one check at a time, because each costs half a CPU second.
type compatChecker struct {
	checking  chan struct{} // semaphore of capacity 1
	installed *vm.InstalledQEMU

	mu       sync.Mutex
	verdicts map[compatKey]cachedVerdict
}

type cachedVerdict struct {
	records.QEMUCompatCheckResult
	at time.Time
}

func newCompatChecker(installed *vm.InstalledQEMU) *compatChecker {
	return &compatChecker{checking: make(chan struct{}, 1), installed: installed, verdicts: map[compatKey]cachedVerdict{}}
}

// compatKey identifies a verdict by the virtual hardware and the QEMU builds that save and load the
// state.
type compatKey struct{ shape, sourceQEMU, targetQEMU string }

func (t *compatChecker) lookup(key compatKey) (records.QEMUCompatCheckResult, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	verdict, ok := t.verdicts[key]
	return verdict.QEMUCompatCheckResult, ok && (verdict.Loads || time.Since(verdict.at) < refusalTTL)
}

// store caches a verdict and reports whether it is new or differs from the previous verdict.
func (t *compatChecker) store(key compatKey, verdict records.QEMUCompatCheckResult) (changed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	before, ok := t.verdicts[key]
	t.verdicts[key] = cachedVerdict{verdict, time.Now()}
	return !ok || before.QEMUCompatCheckResult != verdict
}

// compatWatcher finds out whether the partner's QEMU can load the state of one guest.
type compatWatcher struct {
	guest *state.Guest
	host  *Service

	partner interface {
		ReplicaNode() string
		dial(ctx context.Context, purpose string, opts wire.Options) (*wire.Conn, error)
	}
}

// WatchPeerQEMUCompat periodically checks whether the partner could resume the running guest, until
// ctx is canceled.
func (s *compatWatcher) WatchPeerQEMUCompat(ctx context.Context) {
	defer s.host.clearAlarms(s.guest, alarmIncompatible)
	s.guest.SetQEMUCompatCheckResult(model.Trial{State: model.TrialUnknown})
	retry := minCompatRetryDelay
	waitAfterResume(ctx, s.guest.State().Machine())
	for partner := ""; ctx.Err() == nil; {
		former := partner
		if partner = s.guest.State().Partner(); former != "" && partner != "" && partner != former { // the last result describes another node's QEMU
			s.guest.SetQEMUCompatCheckResult(model.Trial{State: model.TrialUnknown})
			retry = minCompatRetryDelay
		}
		result, wait := model.Trial{State: model.TrialUnknown}, compatCheckInterval
		shape := specs.HardwareOnlySpec(s.guest.Spec())
		current := s.guest.State()
		level, wasSynced := current.ProtectionLevel(), current.ReplicationPhase() == state.Synced
		if (specs.Protection{Level: level}).ResumesOnFailover() {
			verdict, err := s.runCompatCheck(ctx)
			switch {
			case err != nil:
				result.Reason, wait, retry = events.JoinLines(err.Error()), retry, min(2*retry, maxCompatRetryDelay)
				if errors.Is(err, transport.ErrUnreachable) {
					result.Reason = s.guest.DescribePartner() + " cannot be reached"
				}
			case verdict.Loads:
				result.State, retry = model.TrialLoads, minCompatRetryDelay
			default:
				result.State, result.Reason, retry = model.TrialRefused, events.JoinLines(verdict.Reason), minCompatRetryDelay
			}
		}
		if ctx.Err() != nil {
			return
		}
		s.reportCompat(s.guest.Name(), result)
		waitCtx, cancel := context.WithTimeout(ctx, wait)
		_ = s.guest.Await(waitCtx, func(now *state.State) bool {
			peerIsBack := result.Reason != "" && !wasSynced && now.ReplicationPhase() == state.Synced // check again as soon as the replica is back in sync
			return now.ProtectionLevel() != level || peerIsBack || now.Partner() != partner ||
				!reflect.DeepEqual(shape, specs.HardwareOnlySpec(now.Record().Spec))
		})
		cancel()
	}
}

// CheckPeerQEMUCompat checks whether the partner could resume the running guest, whatever its protection
// level. An error means that no verdict could be obtained.
func (s *compatWatcher) CheckPeerQEMUCompat(ctx context.Context) (model.Trial, error) {
	verdict, err := s.runCompatCheck(ctx)
	switch {
	case err != nil:
		return model.Trial{State: model.TrialUnknown}, err
	case verdict.Loads:
		return model.Trial{State: model.TrialLoads}, nil
	}
	return model.Trial{State: model.TrialRefused, Reason: events.JoinLines(verdict.Reason)}, nil
}

// reportCompat publishes whether the partner's QEMU can load the guest's state, and updates the alarm.
// If the check got no answer, the earlier result and alarm are kept, even those from a previous
// agent, because they depend on the QEMU builds and not on the link.
func (s *compatWatcher) reportCompat(name string, result model.Trial) {
	now := s.guest.State()
	noAnswer := result.State == model.TrialUnknown && now.Record().Spec.Protection.ResumesOnFailover()
	if noAnswer && now.QEMUCompatCheckResult().State != model.TrialUnknown {
		return
	}
	s.guest.SetQEMUCompatCheckResult(result)
	if noAnswer {
		return
	}
	s.host.Alarms.RaiseOrClear(alarmIncompatible, name, result.State == model.TrialRefused,
		fmt.Sprintf("after a failover, %s could only boot %s from its disks, not resume it: %s. "+
			"Install the same QEMU on all nodes, and use a CPU model that all hosts support", now.DescribePartner(), name, result.Reason))
}

func (s *compatWatcher) offersSATATrim(ctx context.Context) (bool, error) {
	m := s.guest.State().Machine()
	if m == nil || !s.guest.Spec().HasSATATrim() {
		return false, nil
	}
	return m.OffersSATATrim(ctx)
}

// runCompatCheck finds out whether the partner's QEMU can load the guest's state. It asks the partner for
// its QEMU build. Unless a result for that build is cached, it then sends the device state of a
// test VM with the guest's hardware for the partner to load.
func (s *compatWatcher) runCompatCheck(ctx context.Context) (verdict records.QEMUCompatCheckResult, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("test whether %s can resume the guest: %w", s.guest.DescribePartner(), err)
		}
	}()
	partner := s.host.Peers.Info(s.partner.ReplicaNode())
	if partner.Protocol == protocol.Unknown && protocol.NeededBy(s.guest.Spec()) > protocol.Oldest { // it might test other hardware
		return verdict, errors.New("it has not answered yet")
	}
	if err := partner.CheckSupportsSpec(s.guest.Spec()); err != nil {
		return verdict, err
	}
	record := s.guest.State().Record()
	t, shape := s.host.compatChecker, specs.HardwareOnlySpec(record.Spec)
	select {
	case t.checking <- struct{}{}:
		defer func() { <-t.checking }()
	case <-ctx.Done():
		return verdict, context.Cause(ctx)
	}
	ctx, cancel := context.WithTimeout(ctx, 3*vm.CompatCheckTimeout)
	defer cancel()
	conn, err := s.partner.dial(ctx, records.PurposeCompatCheck, wire.Options{ReadTimeout: 2 * vm.CompatCheckTimeout, WriteTimeout: 10 * time.Second})
	if err != nil {
		return verdict, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	var peerInfo records.QEMUIdentity
	if err := transport.Call(conn, records.QEMUCompatCheckRequest{Spec: record.Revision()}, &peerInfo); err != nil {
		return verdict, err
	}
	key := compatKey{shape: specs.HardwareHash(shape), targetQEMU: peerInfo.QEMU}
	if key.sourceQEMU, err = t.installed.DeviceStateCompatFingerprint(); err != nil {
		return verdict, err
	}
	offersTrim, err := s.offersSATATrim(ctx)
	if err != nil {
		return verdict, err
	}
	if offersTrim {
		key.sourceQEMU += " with TRIM"
	}
	if verdict, ok := t.lookup(key); ok {
		return verdict, nil
	}
	saved, err := vm.SaveCrossHostCompatState(ctx, s.host.compatEnv, shape)
	if err != nil {
		return verdict, err
	}
	saved.OffersSATATrim = offersTrim
	if err := transport.Call(conn, saved, &verdict); err != nil {
		return verdict, err
	}
	if verdict.QEMU != key.targetQEMU {
		return verdict, fmt.Errorf("the QEMU of %s has changed", s.guest.DescribePartner())
	}
	// The partner may have tested the old state against the new spec.
	if !verdict.Loads && key.shape != specs.HardwareHash(specs.HardwareOnlySpec(s.guest.Spec())) {
		return verdict, errors.New("the guest's hardware changed during the test")
	}
	if !t.store(key, verdict) {
		return verdict, nil
	}
	name := s.guest.Name()
	outcome := fmt.Sprintf("the QEMU of %s can load the state of %s", s.guest.DescribePartner(), name)
	if !verdict.Loads {
		outcome = fmt.Sprintf("the QEMU of %s cannot load the state of %s: %s", s.guest.DescribePartner(), name, verdict.Reason)
	}
	s.host.Journal.Record(events.Info, "state-tried", name, outcome)
	return verdict, nil
}

// compatLoader tests whether this node's QEMU could resume another node's guest, by loading a
// sample device state that the partner sends. It loads one state at a time, because each load costs
// half a CPU second.
type compatLoader struct {
	env       vm.QEMUCompatCheckEnv
	installed *vm.InstalledQEMU
	loading   chan struct{} // semaphore of capacity 1
}

func newCompatLoader(env vm.QEMUCompatCheckEnv, installed *vm.InstalledQEMU) *compatLoader {
	return &compatLoader{env: env, installed: installed, loading: make(chan struct{}, 1)}
}

// serveCompatCheck loads the owner's test state the way this node would load the guest's state, and
// returns the verdict to the owner.
func (h *Service) serveCompatCheck(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(2*vm.CompatCheckTimeout, 10*time.Second)
	var id string
	var question records.QEMUCompatCheckRequest
	err := transport.ServeCall(conn, &question, func() (any, error) {
		s, err := h.lookup(hello)
		if err != nil {
			return nil, err
		}
		// Wait for the owner's version of the spec. With a stale spec, this node's QEMU would
		// refuse a device that was just added.
		if question.Spec != nil {
			if err := s.awaitRevision(ctx, *question.Spec); err != nil {
				return nil, err
			}
		}
		id, err = h.compatLoader.installed.DeviceStateCompatFingerprint()
		return records.QEMUIdentity{QEMU: id}, err
	})
	if err != nil {
		h.Runner.Log.Info("cannot answer the owner's compatibility check", "error", err)
		return
	}
	var state vm.CrossHostCompatState
	err = transport.ServeCall(conn, &state, func() (any, error) {
		s := h.Guests.SecondaryOf(hello.Guest)
		if s == nil {
			return nil, refuse(model.NotFound, "this node does not know the guest any more")
		}
		err := h.compatLoader.load(ctx, specs.HardwareOnlySpec(s.guest.Spec()), state)
		if err != nil && !errors.Is(err, vm.ErrQEMUIncompatible) {
			return nil, err
		}
		verdict := records.QEMUCompatCheckResult{QEMU: id, Loads: err == nil}
		if err != nil {
			verdict.Reason = events.JoinLines(err.Error())
		}
		return verdict, nil
	})
	if err != nil {
		h.Runner.Log.Debug("the compatibility check ended", "vm", hello.Guest, "reason", err)
	}
}

func (t *compatLoader) load(ctx context.Context, shape specs.Spec, state vm.CrossHostCompatState) error {
	select {
	case t.loading <- struct{}{}:
		defer func() { <-t.loading }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return vm.LoadCrossHostCompatState(ctx, t.env, shape, state)
}
