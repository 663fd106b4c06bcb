package guest

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/events"
	"vmctl/node/replication"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/postcopy"
	"vmctl/vm/wait"
)

// guardTimeout is how long a newly started agent waits for a guard, QEMU's supervisor process, to
// answer. It is short, so that the guest's remaining lease does not expire during the wait.
const guardTimeout = time.Second

// adopter takes over or kills the QEMU process that a previous agent has left.
type adopter struct {
	guest         *state.Guest
	sharedStorage hungQEMUKiller
	restorer      exitCleaner
	exits         *exitHandler
	primary       *replication.Primary
	secondary     *replication.Secondary
	runner        *run.Runner
	platform      *vm.Platform
	journal       *events.Journal

	probed    chan struct{} // closed after the check for such a process
	probeOnce sync.Once
}

// hungQEMUKiller is what an adopter needs of *sharedStorage.
type hungQEMUKiller interface {
	killIfOnlyPartnerHasStorage(ctx context.Context)
}

// exitCleaner is what an adopter needs of *SnapshotRestorer.
type exitCleaner interface {
	cleanUpAfterExit()
}

// markProbed ends the check for a QEMU process that a previous agent left. Only its first call has an effect.
func (ad *adopter) markProbed() {
	ad.probeOnce.Do(func() {
		close(ad.probed)
		ad.guest.FinishLeftoverQEMUCheck()
	})
}

// adopt attaches to the QEMU process that a previous agent left running. It returns a nil machine
// if there is no process, or if the process has exited or had to be killed.
func (ad *adopter) adopt(ctx context.Context) (*state.Machine, error) {
	ad.sharedStorage.killIfOnlyPartnerHasStorage(ctx)
	client, err := ad.attachGuard(ctx)
	if errors.Is(err, guard.ErrNoGuard) {
		return nil, nil
	}
	if exited, ok := errors.AsType[*guard.QEMUExitedError](err); ok {
		ad.exits.handleUnobservedExit(ctx, exited.Record) // before the record is deleted
	}
	if errors.Is(err, guard.ErrGone) {
		ad.restorer.cleanUpAfterExit()
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("adopt the guest's process: %w", err)
	}
	timeoutCtx, cancel := context.WithTimeout(ctx, guardTimeout)
	defer cancel()
	status, err := client.Status(timeoutCtx)
	st := ad.guest.State()
	if err == nil && status.Standby {
		err = errors.New("it is a standby from an earlier agent and never ran the guest")
	} else if err == nil && status.Epoch != st.Epoch() {
		err = fmt.Errorf("it runs at epoch %d, but the guest is at epoch %d", status.Epoch, st.Epoch())
	}
	if err == nil && st.PendingRestore() != nil {
		err = fmt.Errorf("the guest was being restored from snapshot %s", st.PendingRestore().Name)
	}
	if err != nil {
		return nil, ad.killUnadoptable(client, err)
	}
	if st.LocalState().Resuming != "" && st.LocalState().Epoch == status.Epoch {
		return ad.adoptInterruptedResume(ctx, client, status, st.LocalState().Resuming)
	}
	m, err := ad.adoptRunning(ctx, client, status)
	if err != nil {
		_ = client.Close()
		return nil, err
	}
	return m, nil
}

// adoptInterruptedResume handles a QEMU process in which a previous agent was resuming the guest
// when that agent exited. There are two cases:
//   - The replica's disks have not been rolled back to the checkpoint yet, so they do not match the
//     loaded memory. The process must never run: it is killed and the failover starts over.
//   - The disks have been rolled back, so the process is adopted. If savedState is "running" and
//     the guest is still paused, the guest is continued.
func (ad *adopter) adoptInterruptedResume(ctx context.Context, client vm.Guard, status guard.Status, savedState string) (*state.Machine, error) {
	halfway, err := ad.secondary.IsFailoverIncomplete(ctx)
	if err != nil {
		_ = client.Close()
		return nil, fmt.Errorf("adopt the guest's process: %w", err)
	}
	if halfway {
		return nil, ad.killUnadoptable(client, errors.New("its failover did not finish, and the guest never ran here"))
	}
	m, err := ad.adoptRunning(ctx, client, status)
	if err != nil {
		_ = client.Close()
		return nil, err
	}
	if err := restoreRunState(ctx, m, savedState); err != nil {
		ad.primary.CloseProtector()
		m.Close()
		return nil, fmt.Errorf("finish the interrupted failover of the guest: %w", err)
	}
	ad.secondary.CloseReplicaAfterResume()
	m.ResumedConnections = []byte{} // the list of open TCP connections was lost with the previous agent
	return m, nil
}

// restoreRunState continues a paused guest if savedState is "running".
func restoreRunState(ctx context.Context, m *state.Machine, savedState string) error {
	runState, err := m.QueryStatus(ctx)
	if running := string(vm.StateRunning); err != nil || runState == running || savedState != running {
		return err
	}
	return m.ResumeCPUs(ctx)
}

// adoptRunning takes over a running QEMU process from a previous agent. It accepts QEMU's disk
// mirror connections before it sends any QMP command, because QEMU may hang until they are
// accepted. If the guard has frozen the guest, adoptRunning first waits for a new lease.
func (ad *adopter) adoptRunning(ctx context.Context, client vm.Guard, status guard.Status) (*state.Machine, error) {
	g := ad.guest
	if status.Frozen {
		if err := ad.thaw(ctx, client, &status); err != nil {
			return nil, err
		}
	}
	m := &state.Machine{
		Machine: vm.NewMachine(*ad.platform, g.Spec(), g.Layout, client),
		Epoch:   status.Epoch, StartedByPreviousAgent: true, StopLeaseForwarding: ad.runner.ForwardLeaseToAdoptedGuard(g, client, status),
	}
	memoryComplete, err := ad.resumePostCopy(ctx, m)
	if err == nil {
		err = ad.primary.ServeAdoptedQEMUDiskMirrors(m)
	}
	if err == nil {
		err = m.ReconnectToRunningQEMU(ctx)
		m.AdoptedAt = time.Now()
	}
	if err == nil && memoryComplete {
		err = verifyMemoryComplete(ctx, m)
	}
	if err != nil {
		ad.primary.CloseProtector()
		if m.PostCopy != nil {
			m.PostCopy.Close()
		}
		m.StopLeaseForwarding()
		return nil, err
	}
	if err := ad.endStoragePause(ctx, m); err != nil {
		g.Log.Warn("cannot resume the guest after an outage of its shared storage", "error", err)
	}
	if err := ad.reconcileRunState(ctx, m); err != nil {
		g.Log.Warn("cannot find out whether the guest is paused as the user asked", "error", err)
	}
	if err := ad.abortInterruptedSwitchover(ctx, m); err != nil {
		g.Log.Warn("cannot determine whether the guest is still paused for an interrupted switchover", "error", err)
	}
	if err := m.CloseStaleDeviceStateFDs(ctx); err != nil {
		g.Log.Warn("QEMU still uses files of an earlier agent", "error", err)
	}
	ad.journal.Record(events.Info, "guest-adopted", g.Name(), fmt.Sprintf("%s kept running; this agent manages it now", g.Name()))
	return m, nil
}

// abortInterruptedSwitchover continues a guest that a previous agent paused for a switchover to the
// partner and never transferred. The guard does not undo such a pause, so this agent must.
func (ad *adopter) abortInterruptedSwitchover(ctx context.Context, m *state.Machine) error {
	st := ad.guest.State()
	if st.LocalState().SwitchoverEpoch == 0 {
		return nil
	}
	if paused := st.Record().Paused; st.LocalState().SwitchoverEpoch == m.Epoch && (paused == nil || !*paused) {
		if err := restoreRunState(ctx, m, string(vm.StateRunning)); err != nil {
			return err
		}
	}
	return setSwitchoverEpoch(ad.guest, 0)
}

// thaw waits for a lease in the guard's epoch and passes it to the guard, which then unfreezes the guest. It updates the
// guard's status, whose old deadline would get the guest killed. It returns errYielded if the epoch or the owner changes first.
func (ad *adopter) thaw(ctx context.Context, client vm.Guard, status *guard.Status) error {
	for epoch := status.Epoch; ; {
		st, changed := ad.guest.Watch()
		if st.HasLease() {
			if err := client.RenewLease(ctx, epoch, st.LeaseDeadline()); err == nil {
				status.Frozen, status.Deadline = false, st.LeaseDeadline()
				return nil
			} else if errors.Is(err, guard.ErrGone) {
				return err
			}
		}
		if st.Epoch() != epoch || !st.IsOwner() {
			return errYielded
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// attachGuard connects to the guard process that a previous agent left. A guard that does not
// answer would not freeze its guest when the lease expires, so attachGuard kills such a guard and
// its QEMU, and returns guard.ErrGone.
func (ad *adopter) attachGuard(ctx context.Context) (vm.Guard, error) {
	g := ad.guest
	timeoutCtx, cancel := context.WithTimeout(ctx, guardTimeout)
	defer cancel()
	client, err := ad.platform.Guards().Attach(timeoutCtx, g.Layout.GuardConfigPath())
	if err == nil || ctx.Err() != nil || !errors.Is(err, context.DeadlineExceeded) {
		return client, err
	}
	text := fmt.Sprintf("the guard of %s does not answer, so it cannot enforce the lease: killing the guard and the guest", g.Name())
	ad.journal.Record(events.Alarm, "guard-stuck", g.Name(), text)
	timeoutCtx, cancel = context.WithTimeout(ctx, guardTimeout)
	defer cancel()
	if err := ad.platform.Guards().KillUnresponsive(timeoutCtx, g.Layout.GuardConfigPath()); err != nil {
		return nil, err
	}
	return nil, guard.ErrGone
}

// killUnadoptable kills a process that a previous agent left and that must not keep running.
func (ad *adopter) killUnadoptable(client vm.Guard, reason error) error {
	ad.journal.Record(events.Warning, "process-ended", ad.guest.Name(), fmt.Sprintf("killed a process of the guest that an earlier agent left: %v", reason))
	if err := client.KillQEMUDirectly(); err != nil {
		return err
	}
	<-client.Done()
	return client.Close()
}

// killLeftover kills a process of the guest that a previous agent left and that must not run here.
// reason is shown in the event log. killLeftover retries until ctx is done, because QEMU may be
// running behind an unresponsive guard.
func (ad *adopter) killLeftover(ctx context.Context, reason string) {
	for reported := false; ; reported = true {
		err := ad.tryKillLeftover(ctx, reason)
		if err == nil || ctx.Err() != nil {
			return
		}
		if !reported {
			text := fmt.Sprintf("a process of %s may still run on this node, although %s; it could not be killed: %v", ad.guest.Name(), reason, err)
			ad.journal.Record(events.Alarm, "process-stays", ad.guest.Name(), text)
		}
		wait.Sleep(ctx, time.Second)
	}
}

// tryKillLeftover makes one attempt to kill the QEMU process that a previous agent left. It returns
// nil if no process of the guest remains on this node.
func (ad *adopter) tryKillLeftover(ctx context.Context, reason string) error {
	g := ad.guest
	client, err := ad.attachGuard(ctx)
	switch {
	case errors.Is(err, guard.ErrNoGuard):
		return nil
	case errors.Is(err, guard.ErrGone): // QEMU exited while no agent was running
		ad.runner.CleanUpAfterExit(g)
		return nil
	case err != nil:
		return err
	}
	defer client.Close()
	statusCtx, cancel := context.WithTimeout(ctx, guardTimeout)
	defer cancel()
	status, statusErr := client.Status(statusCtx)
	if err := client.KillQEMUDirectly(); err != nil {
		return err
	}
	select {
	case <-client.Done():
	case <-ctx.Done():
		return ctx.Err()
	}
	if statusErr != nil || !status.Standby { // a leftover standby process never ran the guest
		text := fmt.Sprintf("killed a process of %s that still ran on this node: %s", g.Name(), reason)
		ad.journal.Record(events.Warning, "process-ended", g.Name(), text)
	}
	ad.runner.CleanUpAfterExit(g)
	return nil
}

// KillIfSwitchedOver kills the guest's local QEMU if leaseRecord shows that this node has handed
// the guest to the partner. Such a QEMU may exist if a previous agent could not tell whether the
// handover was stored, and continued the guest. Call KillIfSwitchedOver before the partner is told of
// the handover, or the guest would run twice.
func (a *Manager) KillIfSwitchedOver(leaseRecord ha.GuestRecord) {
	g := a.Get(seat.Of(leaseRecord.Guest).UUID)
	if g == nil || !leaseRecord.Handed {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), guardTimeout)
	defer cancel()
	err := a.host.Platform.Guards().KillUnresponsive(ctx, g.Layout.GuardConfigPath())
	if err != nil && !errors.Is(err, guard.ErrNoGuard) && !errors.Is(err, guard.ErrGone) {
		g.Log.Warn("cannot kill a guest whose ownership was transferred", "owner", leaseRecord.Owner, "error", err)
	}
}

// adoptionPatience limits how long commands wait for an adopted guest's first link.
const adoptionPatience = 10 * time.Second

// awaitAdoptedMirrors waits while the writes of a guest that this agent has just adopted may be waiting for their link. A pause
// would wait for them too, and keep QEMU's monitor from the commands that end their wait.
func awaitAdoptedMirrors(ctx context.Context, g *state.Guest) {
	m := g.State().Machine()
	if m == nil || !g.HasConfiguredProtection() {
		return
	}
	ctx, cancel := context.WithDeadline(ctx, m.AdoptedAt.Add(adoptionPatience))
	defer cancel()
	_ = g.Await(ctx, func(now *state.State) bool { // a pause has a timeout of its own
		return now.Machine() != m || now.ReplicationPhase() == state.Synced || now.IsReplicaOutdatedConfirmed()
	})
}

// reconcileRunState repairs the run state of a guest adopted from a previous agent. It starts a
// guest that was left in QEMU's prelaunch state. If the record says paused but the guest runs, it
// drops the pause request, because the previous agent died before confirming it to the user.
func (ad *adopter) reconcileRunState(ctx context.Context, m *state.Machine) error {
	g := ad.guest
	if err := ad.primary.EndInterruptedHold(ctx, m); err != nil {
		return err
	}
	if status, _ := m.QueryStatus(ctx); status == "prelaunch" { // the previous agent started QEMU with stopped CPUs and died before it continued them
		if err := m.CloseUserfaultDevice(ctx); err != nil {
			return err
		}
		if ad.primary.Output.BlocksWhenUnprotected() {
			if err := run.BlockNetworkOutputIfRequired(ctx, g, m); err != nil {
				return err
			}
		}
		return m.ResumeCPUs(ctx)
	}
	if paused := g.State().Record().Paused; paused == nil || !*paused {
		return nil
	}
	if runState, err := m.RunState(ctx); err != nil || runState != vm.StateRunning {
		return err
	}
	return clearPaused(g)
}

// endStoragePause resumes an adopted guest that the previous agent paused while its storage hung.
func (ad *adopter) endStoragePause(ctx context.Context, m *state.Machine) error {
	st := ad.guest.State()
	if paused := st.Record().Paused; st.LocalState().StoragePause && (paused == nil || !*paused) {
		if err := restoreRunState(ctx, m, string(vm.StateRunning)); err != nil {
			return err
		}
	}
	return storeStoragePause(ad.guest, false)
}

// resumePostCopy continues the post-copy migration of a guest adopted from a previous agent. Call
// it before the first QMP command, because QEMU may be blocked on a missing page. complete is true
// if QEMU accepts no more pages; the caller must then call verifyMemoryComplete.
func (ad *adopter) resumePostCopy(ctx context.Context, m *state.Machine) (complete bool, err error) {
	m.PostCopy, err = ad.secondary.PostCopyEndpoint().ResumeMemoryPull(ctx, m.Guard().QEMUPID())
	if errors.Is(err, postcopy.ErrStreamEnded) { // the previous agent may not have recorded completion
		return true, nil
	}
	if err != nil && ctx.Err() == nil {
		m.KillNow()
		err = fmt.Errorf("cannot resume the post-copy transfer of the guest's memory: %w", err)
	}
	return false, err
}

// verifyMemoryComplete checks that a QEMU that accepts no more post-copy pages has all of the
// guest's memory. If not, it kills the guest and returns an error.
func verifyMemoryComplete(ctx context.Context, m *state.Machine) error {
	complete, err := m.IsPostcopyComplete(ctx)
	// QEMU may be placing the last pages.
	for until := time.Now().Add(exitGracePeriod); err == nil && !complete && time.Now().Before(until) && ctx.Err() == nil; {
		wait.Sleep(ctx, exitGracePeriod/20)
		complete, err = m.IsPostcopyComplete(ctx)
	}
	if err == nil && !complete {
		m.KillNow()
		err = errors.New("QEMU no longer accepts the rest of the guest's memory")
	}
	return err
}
