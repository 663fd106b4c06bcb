package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/migrate"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

// Migrator migrates guests to the peer. A guest without checkpoints gets them for the duration of a
// live migration. Its own protection level is stored in its record, so whichever node owns the
// guest afterwards restores that level, even after a crash.
type Migration struct {
	Commands *Commands

	securing sync.Mutex // serializes confirmCapacity

	mu     sync.Mutex
	moving map[string]bool // UUIDs that this agent is migrating
}

const (
	moveAsk     = 3 * time.Second        // for one request to the peer or the lease core
	moveLook    = 200 * time.Millisecond // between progress reports
	activeLook  = 10 * time.Millisecond  // between checks that the guest runs on the peer
	moveSilence = 10 * time.Second       // of peer silence before a migration is aborted
	settleMove  = 100 * time.Millisecond // between scans for migrations to finalize
)

// migrationJob is one migration in progress.
type move struct {
	*Migration
	guest     *guest.Guest
	course    migrate.Course
	said      api.Migration
	tell      func(api.Migration)
	away      bool                  // the node is being drained
	handed    *checkpoint.Protector // replicates the guest to the destination
	before    uint64                // memory bytes replicated before the migration
	takes     int64                 // bytes that the disks need on the destination
	stood     time.Time             // when the guest was paused, if it is paused for the whole migration
	noStandby string                // see standbyFailure
	goesOn    bool                  // unpause afterwards, unless the user paused the guest meanwhile
}

// Migrate implements api.Migrator.
func (m *Migration) Migrate(ctx context.Context, name string, options api.MigrationOptions, tell func(api.Migration)) (api.Migration, error) {
	g, err := m.Commands.ownGuest(name)
	if err != nil {
		return api.Migration{}, err
	}
	return m.move(ctx, g, options, false, tell)
}

func (m *Migration) move(ctx context.Context, g *guest.Guest, options api.MigrationOptions, away bool, tell func(api.Migration)) (api.Migration, error) {
	c := m.Commands
	other, _ := c.Members.Peer()
	one := &move{Migration: m, guest: g, tell: tell, away: away, said: api.Migration{VM: g.Name(), From: c.Node, To: other.Name, Phases: []api.MigrationPhase{}}}
	if !m.begin(g.ID) {
		return one.said, api.Errorf(api.Conflict, "migrate %s: it is being moved already", g.Name())
	}
	defer m.end(g.ID)
	if err := options.Check(); err != nil {
		return one.said, err
	}
	if hasArrived(g.Now()) { // an earlier migration is not finalized yet
		if err := m.giveBack(g); err != nil {
			return one.said, err
		}
	}
	one.enter(migrate.PreMigration)
	if err := one.check(ctx, options); err != nil {
		return one.said, err
	}
	if options.DryRun {
		one.end(api.MigrationChecked)
		return one.said, nil
	}
	one.setPace(&checkpoint.Pace{Rate: options.MaxBandwidth})
	defer one.setPace(nil)
	run := one.run
	switch {
	case !g.IsRunning():
		run = one.moveOff
	case options.Mode == api.MovePostcopy:
		run = one.runAhead
	}
	if err := run(ctx, options); err != nil {
		c.Journal.Record(events.Warning, "migration-failed", g.Name(), fmt.Sprintf("%s (in phase %s)", events.OneLine(api.AsError(err).Message), one.said.Phase))
		return one.said, err
	}
	one.end(api.MigrationDone)
	c.Journal.Record(events.Info, "guest-migrated", g.Name(), one.outcome())
	one.said.Warnings = append(one.said.Warnings, one.awaitReturned(ctx)...)
	return one.said, nil
}

func (m *Migration) begin(id string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.moving == nil {
		m.moving = map[string]bool{}
	}
	free := !m.moving[id]
	m.moving[id] = true
	return free
}

func (m *Migration) end(id string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.moving, id)
}

func (m *Migration) isMoving(id string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.moving[id]
}

func (o *move) enter(phase migrate.Phase) {
	if phase == migrate.PreCopy || phase == migrate.Commitment {
		o.notePaused()
	}
	o.course.Enter(phase, time.Now())
	o.say(string(phase))
}

// finish sets the final state of the migration. It sends no progress report, because the caller
// returns the result.
func (o *move) end(word string) {
	o.course.End(time.Now())
	o.phase(word)
	if word == api.MigrationDone {
		o.said.Progress, o.said.RemainingSeconds, o.said.MemoryProgress = 1, 0, 1
	}
}

func (o *move) say(phase string) {
	o.phase(phase)
	o.tell(o.said)
}

func (o *move) phase(phase string) {
	o.said.Phase, o.said.Phases = phase, []api.MigrationPhase{}
	for _, s := range o.course.Ended() {
		o.said.Phases = append(o.said.Phases, api.MigrationPhase{Phase: string(s.Phase), Seconds: s.Took.Seconds()})
	}
}

// summaryText describes the completed migration for the event log.
func (o *move) outcome() string {
	var parts []string
	total := time.Duration(0)
	for _, s := range o.course.Ended() {
		parts = append(parts, fmt.Sprintf("%s %.2f s", s.Phase, s.Took.Seconds()))
		total += s.Took
	}
	text := fmt.Sprintf("moved %s to node %s in %.1f s", o.said.VM, o.said.To, total.Seconds())
	if o.said.DowntimeSeconds > 0 {
		text += fmt.Sprintf("; it stood still for %.2f s", o.said.DowntimeSeconds)
	}
	if o.said.SentBytes > 0 {
		text += fmt.Sprintf("; %.1f MB of its memory were sent", float64(o.said.SentBytes)/1e6)
	}
	if o.said.Rounds > 0 {
		text += fmt.Sprintf(" in %d rounds", o.said.Rounds)
	}
	return text + ": " + strings.Join(parts, ", ")
}

// migrationSpec returns the guest's spec during the migration, with checkpoints enabled.
func (o *move) protected() vm.Spec {
	spec := o.guest.Spec()
	if !spec.Protection.Resumes() {
		spec.Protection.Level = vm.ProtectResume
		spec = spec.Defaults(o.Commands.Host)
	}
	return spec
}

// divergedAtRisk describes the destination's diverged blocks that hold acknowledged writes and that
// a migration would make inexact.
func keptAtRisk(guest, destination string, kept []records.Kept) (problems []string) {
	for _, k := range kept {
		if k.Blocks && !k.Inexact && !k.Whole {
			problems = append(problems, fmt.Sprintf("node %s keeps acknowledged writes that only it has, and can export them exactly only while it has the replica: "+
				"run `vmctl vm kept %s --export %d --to DIR` there, then migrate with --force", destination, guest, k.Epoch))
		}
	}
	return problems
}

// check runs the pre-migration checks. It reports together all the problems that would keep the
// guest from running on the destination.
func (o *move) check(ctx context.Context, options api.MigrationOptions) error {
	c, name, now := o.Commands, o.guest.Name(), o.guest.Now()
	if o.said.To == "" {
		return api.Errorf(api.Conflict, "migrate %s: node %s has no peer", name, c.Node).WithHint("See `vmctl cluster join --help`.")
	}
	if !now.Running() && (now.Rising() || now.Wanted()) {
		return errStarts(o.guest)
	}
	if restore := now.Restoring(); restore != nil && !now.Running() { // the new epoch would invalidate the restore
		return api.Errorf(api.Conflict, "migrate %s: the restore of snapshot %s is not complete", name, restore.Name).WithHint("Complete it with `vmctl vm start %s`.", name)
	}
	if err := refuseFilling("migrate", o.guest); err != nil {
		return err
	}
	var problems []string
	asked, cancel := context.WithTimeout(ctx, moveAsk)
	defer cancel()
	if err := c.Exchange.Now(asked); err != nil {
		return api.Errorf(api.Unreachable, "migrate %s: node %s does not answer: %v", name, o.said.To, err)
	}
	if err := c.Peer.Refusal(); err != nil {
		problems = append(problems, err.Error())
	}
	said, _ := c.Exchange.Said()
	if !said.Moves {
		if way := tooNew(options, o.guest.Spec().Protection, now.Running()); way != "" {
			problems = append(problems, fmt.Sprintf("node %s runs an older vmctl: upgrade it first, or use %s", o.said.To, way))
		}
	}
	if lacks := said.Lacks[o.guest.ID]; lacks != "" {
		problems = append(problems, fmt.Sprintf("node %s lacks what it needs: %s", o.said.To, lacks))
	}
	if problem := o.room(ctx, said.Room); problem != "" {
		problems = append(problems, problem)
	}
	if _, kept := c.Peer.KeptOf(o.guest.ID); !options.Force && !o.away {
		problems = append(problems, keptAtRisk(name, o.said.To, kept)...)
	}
	if now.Running() {
		if slices.ContainsFunc(o.guest.Spec().NICs, func(n vm.NIC) bool { return n.Type == vm.NICUser }) {
			o.said.Warnings = append(o.said.Warnings, fmt.Sprintf("connections of %s through --nic user end with its move: they have the address of node %s", name, c.Node))
		}
		trial := now.Trial
		if options.DryRun && trial.State == api.TrialUnknown { // otherwise it is checked during pre-copy
			var err error
			if trial, err = o.guest.Protect.TryNow(ctx); err != nil {
				o.said.Warnings = append(o.said.Warnings, fmt.Sprintf("it is not known whether the QEMU of node %s can load its state: %v", o.said.To, err))
			}
		}
		if trial.State == api.TrialRefused {
			problems = append(problems, trial.Why())
		}
		warnings, err := c.admitAlone("migrate", o.protected(), options.Force)
		if err != nil {
			problems = append(problems, api.AsError(err).Message)
		}
		o.said.Warnings = append(o.said.Warnings, warnings...)
	}
	if len(problems) > 0 {
		return api.Errorf(api.Conflict, "migrate %s: it could not run on node %s:\n  %s", name, o.said.To, strings.Join(problems, "\n  "))
	}
	return nil
}

// requiredFlags returns the flags needed to migrate to a node that predates migration support, or
// "" if none are missing. Such a node never finalizes a migration, so the guest stays as it
// arrives.
func tooNew(options api.MigrationOptions, protection vm.Protection, runs bool) string {
	var ways []string
	if runs && (options.Mode == api.MoveStopped || options.Mode == api.MovePostcopy) {
		ways = append(ways, "--mode "+api.MovePrecopy)
	}
	if !options.Protect && !protection.Resumes() {
		ways = append(ways, "--protect")
	}
	return strings.Join(ways, " ")
}

// runPreCopy performs a pre-copy migration. Until the destination owns the guest, any failure
// leaves the guest running here.
func (o *move) run(ctx context.Context, options api.MigrationOptions) error {
	o.enter(migrate.Reservation)
	if err := o.reserve(ctx, options.Protect); err != nil {
		return err
	}
	if err := o.secure(ctx, options.Force); err != nil {
		return o.stays(err)
	}
	o.guest.Protect.Pacer.Change(func(p *checkpoint.Pace) { p.Interval = roundEvery })
	if err := o.copy(ctx, options); err != nil {
		return o.stays(err)
	}
	o.enter(migrate.StopAndCopy)
	runs := make(chan error, 1)
	var ran time.Time // written before the send on runs
	err := o.guest.HandOverIn(ctx, func(phase migrate.Phase) {
		o.enter(phase)
		if phase == migrate.Activation { // do not wait for the local QEMU to exit
			go func() {
				err := o.awaitRunning(context.WithoutCancel(ctx))
				ran = time.Now()
				runs <- err
			}()
		}
	})
	o.countSent()
	switch {
	case o.course.Phase() == migrate.Activation:
	case o.guest.IsMine(), o.guest.Now().Gone:
		return o.stays(err)
	default: // ownership moved, but was not confirmed in time
		runs <- o.awaitRunning(context.WithoutCancel(ctx))
	}
	if err != nil {
		o.guest.Log.Warn("the guest was moved, with a fault", "error", err)
	}
	if err := <-runs; err != nil {
		return err
	}
	stood := o.stood
	if stood.IsZero() {
		stood = o.handed.Last().Time
	}
	if !ran.IsZero() && !o.away && !o.said.Paused {
		o.said.DowntimeSeconds = ran.Sub(stood).Seconds()
	}
	return nil
}

// abort restores the guest's original protection and returns an error that describes the guest's
// state.
func (o *move) stays(err error) error {
	g := o.guest
	if back := o.giveBack(g); back != nil { // also waits for a concurrent removal
		g.Log.Warn("the guest keeps the protection of its move for a moment", "error", back)
	}
	if g.Now().Gone {
		return o.errRemoved()
	}
	if errors.Is(err, context.Canceled) {
		err = errors.New("the move was cancelled")
	}
	text, hint := o.fares()
	failure := api.Errorf(api.Failed, "migrate %s: it stays on node %s: %v%s", g.Name(), o.Commands.Node, err, text)
	failure.Hint = hint
	return failure
}

func (o *move) errRemoved() error {
	return api.Errorf(api.Conflict, "migrate %s: it was removed in the middle of its move", o.said.VM)
}

// reserve records the migration and enables checkpoints, which makes the destination reserve space
// for the guest.
func (o *move) reserve(ctx context.Context, keep bool) error {
	g := o.guest
	g.Op.Lock()
	defer g.Op.Unlock()
	now, spec := g.Now(), o.protected()
	if now.Gone {
		return o.errRemoved()
	}
	if now.Record.Move != nil {
		return api.Errorf(api.Conflict, "migrate %s: an earlier move is being ended", g.Name()).WithHint("Try again in a moment.")
	}
	if err := refuseMoving("migrate", g); err != nil {
		return err
	}
	back := now.Record.Spec.Protection
	if keep {
		back = spec.Protection
	}
	return o.protectAs(ctx, g, func(r *records.Guest) {
		r.Spec, r.Single, r.Move = spec, false, o.record(back)
	}, spec.Protection.Level)
}

// record returns the migration record. The destination reserves space for the guest as long as that
// record exists.
func (o *move) record(back vm.Protection) *records.Move {
	return &records.Move{From: o.Commands.Node, Protection: back, Away: o.away, Takes: o.takes}
}

// confirmCapacity checks that the destination can honour the reservation. Either node may have made
// other reservations since the pre-migration check, and by now both nodes know of them all. A guest
// that does not fit releases its reservation before the next guest is checked.
func (o *move) secure(ctx context.Context, force bool) error {
	o.securing.Lock()
	defer o.securing.Unlock()
	err := o.hasRoom(ctx, force)
	if err != nil {
		if back := o.giveBack(o.guest); back != nil {
			o.guest.Log.Warn("the guest keeps the room that it was promised for a moment", "error", back)
		}
	}
	return err
}

func (o *move) hasRoom(ctx context.Context, force bool) error {
	ctx, cancel := context.WithTimeout(ctx, moveAsk)
	defer cancel()
	if err := o.Commands.Exchange.Now(ctx); err != nil {
		return fmt.Errorf("node %s does not answer: %w", o.said.To, err)
	}
	if said, _ := o.Commands.Exchange.Said(); said.Short > 0 && o.takes > 0 {
		return fmt.Errorf("its disks take %v, and node %s has promised its room to others: it lacks %v", vm.Size(o.takes), o.said.To, vm.Size(said.Short))
	}
	if !o.guest.IsRunning() {
		return nil
	}
	if _, err := o.Commands.Both().Alone("migrate", o.protected(), force); err != nil {
		return errors.New(reasonOf(o.said.VM, o.Commands.Node, err))
	}
	return nil
}

// setProtection passes the protection level to the lease core, then applies change to the guest's
// record.
func (m *Migration) protectAs(ctx context.Context, g *guest.Guest, change func(*records.Guest), level string) error {
	if g.Spec().Protection.Level != level {
		err := g.Request(ctx, func(id uint64, guest ha.GuestID) ha.Event {
			return ha.SetLevel{ID: id, Guest: guest, Level: ha.Level(level)}
		})
		if err != nil {
			return err
		}
	}
	return g.Write(change)
}

// awaitRunning waits until the destination reports that the guest runs.
func (o *move) awaitRunning(ctx context.Context) error {
	if o.away {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, guest.StartBound)
	defer cancel()
	peer := o.Commands.PeerClient()
	defer peer.Close()
	for {
		v, err := peer.VM(ctx, o.guest.Name())
		if err == nil && v.Owner == v.Node && (v.State == string(vm.StateRunning) || v.State == string(vm.StatePaused) && !o.goesOn) {
			if v.Booted {
				return api.Errorf(api.Failed, "migrate %s: node %s could not resume it and has booted it from its disks, so it has lost its memory", o.guest.Name(), o.said.To).
					WithHint("`vmctl events --vm %s` has the reason.", o.guest.Name())
			}
			return nil
		}
		if o.guest.Now().Gone {
			return o.errRemoved()
		}
		if task.Pause(ctx, activeLook); ctx.Err() != nil {
			return api.Errorf(api.Failed, "migrate %s: it belongs to node %s, which does not say that it runs", o.guest.Name(), o.said.To).
				WithHint("See `vmctl vm show %s`.", o.guest.Name())
		}
	}
}
