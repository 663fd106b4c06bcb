package migrate

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/vm/wait"
)

const (
	startTimeout = time.Minute
	fakeDowntime = 30 * time.Millisecond
	roundBytes   = 1000
)

var errInjected = errors.New("injected failure")

// fake simulates both nodes in the migration of the guest "web" from node "a" to node "b". By
// default every step succeeds. It must be used in a synctest bubble.
type fake struct {
	t       *testing.T
	kind    Kind
	options Options
	ctx     context.Context
	cancel  context.CancelFunc
	began   time.Time

	// at holds hooks by step name. A hook runs at the start of its step, and its error fails the
	// step.
	at map[string]func(context.Context) error
	// The following functions return the simulated conditions at a given time since the migration
	// began.
	reachable func(time.Duration) bool
	standby   func(time.Duration) (pending bool, failure string)
	remote    func(time.Duration) (DestinationGuestState, error)

	round    PreCopyRound
	overrun  string
	reusable bool // the destination has a current replica
	serving  bool

	mu        sync.Mutex
	state     SourceGuestState
	changed   chan struct{}
	steps     []string // side effects and phases, in order
	reports   []Status
	pace      *ThrottleSettings
	lastPace  ThrottleSettings
	lastPause time.Time
	served    int64
	open      int // number of open connections to the destination
	reserved  bool
	blocked   bool // starts are blocked
}

func newFake(t *testing.T, kind Kind) *fake {
	f := &fake{
		t: t, kind: kind, began: time.Now(), at: map[string]func(context.Context) error{}, changed: make(chan struct{}), served: 7000,
		options: Options{
			PostCopy:      kind == KindPostCopy,
			PreCopyLimits: PreCopyLimits{Downtime: 100 * time.Millisecond, MaxDowntime: 2 * time.Second, MaxSlowdown: 0.5},
		},
		round:     PreCopyRound{Bytes: roundBytes, DirtyingPeriod: roundInterval, TransferDuration: time.Millisecond},
		reachable: func(time.Duration) bool { return true },
		standby:   func(time.Duration) (bool, string) { return false, "" },
		state:     SourceGuestState{Owned: true},
	}
	f.ctx, f.cancel = context.WithCancel(t.Context())
	f.answer(DestinationGuestState{Owned: true}, nil)
	if kind != KindOffline {
		f.state = SourceGuestState{Owned: true, Running: true, ShouldRun: true, InSync: true, Replication: f, Compat: QEMUCompatCheckResult{Passed: true}}
		f.answer(DestinationGuestState{Owned: true, HasProcess: true, Running: true}, nil)
	}
	return f
}

// run migrates the guest and checks what must hold after every migration.
func (f *fake) run() (Status, error) {
	f.t.Helper()
	status, err := Run(f.ctx, Migration{
		Guest: "web", From: "a", To: "b", Options: f.options, StartTimeout: startTimeout,
		Source: f, Reserver: f, Throttler: f, PreCopy: f, PostCopy: f, Offline: f, Destination: f, Observer: f,
		Log: slog.New(slog.DiscardHandler), CapacityLock: f,
	})
	if f.pace != nil || f.blocked || f.open != 0 || f.count("lock") != f.count("unlock") {
		f.t.Errorf("cleanup is incomplete: pace %v, starts blocked %t, %d connections open, steps %q", f.pace, f.blocked, f.open, f.steps)
	}
	if f.State().Owned && f.reserved && f.at["release"] == nil {
		f.t.Errorf("the guest stayed, but its reservation was not released: %q", f.steps)
	}
	if i := slices.Index(f.steps, "transferred"); i >= 0 && slices.Contains(f.steps[i:], "release") && !f.State().Owned {
		f.t.Errorf("the migration was rolled back after the ownership transfer: %q", f.steps)
	}
	if f.count("set-pace") > 0 && (f.count("failed") == 1) != (err != nil) || f.count("completed") > 0 && err != nil {
		f.t.Errorf("the events do not match the result %v: %q", err, f.steps)
	}
	return status, err
}

// wantDone runs the migration and checks that it succeeds.
func (f *fake) wantDone() Status {
	f.t.Helper()
	status, err := f.run()
	if err != nil || status.Phase != Done || f.State().Owned || status.Disks != (DiskProgress{Fraction: 1}) || status.MemoryFractionCopied != 1 {
		f.t.Errorf("got %+v, %v; want a completed migration", status, err)
	}
	return status
}

// wantFailure runs the migration and checks its outcome and the start of its message.
func (f *fake) wantFailure(outcome FailureOutcome, message string) *Error {
	f.t.Helper()
	_, err := f.run()
	var failure *Error
	if !errors.As(err, &failure) || failure.Outcome != outcome || !strings.HasPrefix(failure.Message, "migrate web: "+message) {
		f.t.Fatalf("got %#v; want outcome %q and message %q", err, outcome, message)
	}
	return failure
}

// wantAborted runs the migration and checks that it is rolled back without a transfer.
func (f *fake) wantAborted(cause string) {
	f.t.Helper()
	f.wantFailure(Aborted, "it stays on node a: "+cause)
	if f.count("transferred") > 0 || f.count("release") == 0 {
		f.t.Errorf("want a rollback and no transfer, got %q", f.steps)
	}
}

func (f *fake) wantSteps(want string) {
	f.t.Helper()
	if !slices.Equal(f.steps, strings.Fields(want)) {
		f.t.Errorf("the steps are\n%s\nwant\n%s", strings.Join(f.steps, " "), strings.Join(strings.Fields(want), " "))
	}
}

// wantElapsed checks that the migration took at least want, and at most a few polls longer.
func (f *fake) wantElapsed(want time.Duration) {
	f.t.Helper()
	if got := f.elapsed(); got < want || got > want+3*progressInterval {
		f.t.Errorf("the migration took %v, want %v", got, want)
	}
}

func (f *fake) elapsed() time.Duration { return time.Since(f.began) }

func (f *fake) count(step string) (n int) {
	for _, s := range f.steps {
		if s == step {
			n++
		}
	}
	return n
}

// answer makes the destination give the same answer forever.
func (f *fake) answer(state DestinationGuestState, err error) {
	f.remote = func(time.Duration) (DestinationGuestState, error) { return state, err }
}

// on calls do at the start of a step, which then proceeds.
func (f *fake) on(step string, do func()) {
	f.at[step] = func(context.Context) error { do(); return nil }
}

func (f *fake) fail(step string) { f.at[step] = func(context.Context) error { return errInjected } }

// stall keeps the copy from completing.
func (f *fake) stall() {
	f.state.InSync = false
	f.at["copy-disks"] = hang
}

func hang(ctx context.Context) error {
	<-ctx.Done()
	return context.Cause(ctx)
}

func (f *fake) update(change func(*SourceGuestState)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(&f.state)
	close(f.changed)
	f.changed = make(chan struct{})
}

func (f *fake) updateAfter(delay time.Duration, change func(*SourceGuestState)) {
	time.AfterFunc(delay, func() { f.update(change) })
}

// step records a step and runs its hook. Like a real mechanism, it fails if ctx is done.
func (f *fake) step(ctx context.Context, name string) error {
	f.mu.Lock()
	f.steps = append(f.steps, name)
	f.mu.Unlock()
	if hook := f.at[name]; hook != nil {
		if err := hook(ctx); err != nil {
			return err
		}
	}
	return context.Cause(ctx)
}

func (f *fake) note(name string) { _ = f.step(context.Background(), name) }

func (f *fake) Lock()   { f.note("lock") }
func (f *fake) Unlock() { f.note("unlock") }

func (f *fake) State() SourceGuestState {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.state
}

func (f *fake) Await(ctx context.Context, test func(SourceGuestState) bool) error {
	for {
		f.mu.Lock()
		ok, changed := test(f.state), f.changed
		f.mu.Unlock()
		if ok {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

func (f *fake) DescribeStateAfterAbort() (suffix, hint string) {
	if f.step(context.Background(), "aftermath") != nil {
		return "; it is frozen", "Wait."
	}
	return "", ""
}

func (f *fake) DiskProgress() DiskProgress { return DiskProgress{Fraction: 0.25, RemainingSeconds: 9} }

// sequence returns the number of completed rounds. One completes every roundInterval.
func (f *fake) sequence() uint64 { return uint64(f.elapsed() / roundInterval) }

func (f *fake) MemoryProgress() MemoryProgress {
	return MemoryProgress{Pages: 1, TotalPages: 2, Bytes: 5000 + roundBytes*f.sequence()}
}

func (f *fake) Watch() (PreCopyRound, uint64, <-chan struct{}) {
	next := make(chan struct{})
	time.AfterFunc(roundInterval-f.elapsed()%roundInterval, func() { close(next) })
	return f.round, f.sequence(), next
}

func (f *fake) LastPause() time.Time { return f.lastPause }

func (f *fake) RoundAbandonedSince(time.Time) (string, bool) { return f.overrun, f.overrun != "" }

func (f *fake) Check(ctx context.Context) ([]string, error) {
	return []string{"from the check"}, f.step(ctx, "check")
}

func (f *fake) Reserve(ctx context.Context, kind Kind) error {
	if kind != f.kind {
		f.t.Errorf("the kind is %s, want %s", kind, f.kind)
	}
	if err := f.step(ctx, "reserve"); err != nil {
		return err
	}
	f.reserved, f.blocked = true, kind == KindOffline
	return nil
}

func (f *fake) CheckCapacity(ctx context.Context) error { return f.step(ctx, "check-capacity") }

func (f *fake) Release() error {
	err := f.step(context.Background(), "release")
	f.reserved = f.reserved && err != nil
	return err
}

func (f *fake) SetThrottle(pace *ThrottleSettings) {
	if f.pace = pace; pace == nil {
		f.note("clear-pace")
	} else {
		f.note("set-pace")
	}
}

func (f *fake) UpdateThrottle(change func(*ThrottleSettings)) {
	f.note("change-pace")
	change(f.pace)
	f.lastPace = *f.pace
}

func (f *fake) Pause(ctx context.Context) (time.Time, error) {
	if err := f.step(ctx, "pause"); err != nil || f.State().Paused {
		return time.Time{}, err
	}
	f.update(func(s *SourceGuestState) { s.Paused, s.UnpauseAfterMigration = true, true })
	return time.Now(), nil
}

func (f *fake) SwitchOver(ctx context.Context, onPhase func(Phase)) error {
	if err := f.step(ctx, "switch-over"); err != nil {
		return err
	}
	f.lastPause = time.Now()
	wait.Sleep(ctx, fakeDowntime)
	onPhase(Commitment)
	if err := f.TransferStopped(ctx); err != nil {
		return err
	}
	onPhase(Activation)
	// The source's QEMU is slow to exit, which must not count as downtime.
	wait.Sleep(ctx, 2*fakeDowntime)
	f.update(func(s *SourceGuestState) { s.Running, s.Replication = false, nil })
	return f.step(ctx, "exited")
}

func (f *fake) SwitchOverPostCopy(ctx context.Context, onPhase func(Phase)) error {
	onPhase(StopAndCopy)
	f.served += roundBytes
	return f.SwitchOver(ctx, onPhase)
}

func (f *fake) ServedBytes() int64 { return f.served }
func (f *fake) IsServing() bool    { return f.serving }

func (f *fake) ReuseReplica(context.Context) bool { return f.reusable }

func (f *fake) CopyDisks(ctx context.Context, progress func(DiskProgress)) error {
	progress(f.DiskProgress())
	return f.step(ctx, "copy-disks")
}

// TransferStopped is the ownership transfer of all kinds. If the step "transferred" fails,
// ownership has moved without a confirmation.
func (f *fake) TransferStopped(ctx context.Context) error {
	if err := f.step(ctx, "transfer"); err != nil {
		return err
	}
	f.update(func(s *SourceGuestState) { s.Owned = false })
	return f.step(ctx, "transferred")
}

func (f *fake) TakeBack(context.Context) error {
	f.update(func(s *SourceGuestState) { s.Owned = true })
	return nil
}

func (f *fake) AllowStart() {
	f.blocked = false
	f.note("allow-start")
}

func (f *fake) IsReachable() bool       { return f.reachable(f.elapsed()) }
func (f *fake) Standby() (bool, string) { return f.standby(f.elapsed()) }

func (f *fake) Connect() DestinationClient {
	f.open++
	f.note("connect")
	return f
}

func (f *fake) Guest(ctx context.Context) (DestinationGuestState, error) {
	if ctx.Err() != nil {
		return DestinationGuestState{}, ctx.Err()
	}
	return f.remote(f.elapsed())
}

func (f *fake) Close() { f.open-- }

func (f *fake) AwaitDiskFiles(context.Context) []string {
	f.note("await-files")
	return []string{"from the files"}
}

func (f *fake) Progress(s Status) {
	isNew := len(f.reports) == 0 || f.reports[len(f.reports)-1].Phase != s.Phase
	if f.reports = append(f.reports, s); isNew {
		f.note("[" + string(s.Phase) + "]")
	}
}

func (f *fake) Failed(Status, error) { f.note("failed") }
func (f *fake) Completed(Status)     { f.note("completed") }
