package migration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/peerapi"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/vm/specs"
)

// move is a planned change of a guest's owner to its partner.
type move struct {
	spec        specs.Spec // during the move
	keepsMemory bool       // the partner's QEMU loads the guest's state
	isDryRun    bool
	isForced    bool // the operator accepts a shortage of memory or networks
	isUrgent    bool // the host goes down or the guest is cut off, so staying would be worse than such a shortage
	hasCrashed  bool // the guest resumes from its last checkpoint

	checkCopy func(context.Context, *findings) // nil if the partner has all of the guest already
}

// admitMove is the gate through which every planned move passes. Its error lists all that would keep the guest from
// working on its partner.
func (m *Migrator) admitMove(ctx context.Context, g *guest.Guest, mv move) (warnings []string, _ error) {
	name, to, now := g.Name(), m.Peers.PartnerOf(g.ID), g.State()
	if to == "" {
		return nil, api.Errorf(api.Conflict, "migrate %s: node %s has no partner", name, m.Node).WithHint("See `vmctl cluster join --help`.")
	}

	err := CheckMayLeave(g, "migrate "+name)
	if err != nil {
		return nil, err
	}

	err = m.syncForMove(ctx, name, to)
	if err != nil {
		return nil, err
	}

	var found findings
	m.checkHost(g, mv, to, &found)
	m.checkSharedDisks(ctx, g, mv, &found)
	found.add(m.checkEncryption(ctx, g, to), false)
	if mv.checkCopy != nil {
		mv.checkCopy(ctx, &found)
	}
	if now.IsRunning() {
		m.checkMemory(ctx, g, mv, to, &found)
	}
	if len(found.problems) > 0 {
		return found.warnings, api.Errorf(api.Conflict, "migrate %s: it could not run on node %s:\n  %s", name, to, strings.Join(found.problems, "\n  "))
	}

	err = m.verifyBeforeMove(ctx, g, mv, &found)
	if err != nil {
		return found.warnings, err
	}

	for _, diverged := range m.Peers.DivergedDisks(to, g.ID) {
		switch {
		case !diverged.DependsOnReplica():
		case mv.isDryRun:
			found.warnings = append(found.warnings, fmt.Sprintf("node %s first copies the diverged disks of epoch %d into whole images", to, diverged.Epoch))
		default:
			err = cmp.Or(err, m.makeDivergedWhole(ctx, g, to, diverged))
		}
	}
	return found.warnings, err
}

// findings are the results of a move's checks.
type findings struct{ problems, warnings []string }

// add ignores a nil error.
func (f *findings) add(err error, isAccepted bool) {
	switch {
	case err == nil:
	case isAccepted:
		f.warnings = append(f.warnings, api.AsError(err).Message)
	default:
		f.problems = append(f.problems, api.AsError(err).Message)
	}
}

func (m *Migrator) syncForMove(ctx context.Context, name, to string) error {
	ctx, cancel := context.WithTimeout(ctx, service.RequestTimeout)
	defer cancel()

	err := m.Peers.SyncWith(ctx, to)
	if err == nil {
		return nil
	}

	tooOld := m.Peers.CheckNotTooOld(to)
	if tooOld != nil {
		return service.Prefixed("migrate "+name, tooOld)
	}
	return api.Errorf(api.Unreachable, "migrate %s: node %s does not answer: %v", name, to, err)
}

// checkHost checks the destination's state, labels, hardware and networks.
func (m *Migrator) checkHost(g *guest.Guest, mv move, to string, found *findings) {
	there := offer{
		node: to, refusal: m.Peers.CheckAcceptsGuests(to),
		missing: m.Peers.Info(to).MissingPrerequisites[g.ID], shortfall: m.Peers.Shortfall(g.Spec(), to),
	}
	isActive := g.IsRunning() || g.ShouldRun()
	mayLoseTraffic := mv.isForced || mv.isUrgent || !isActive || m.uplinks.IsCutOff(g)
	there.check(g.Name(), mayLoseTraffic, found)

	if !mv.isForced && !mv.isUrgent { // the caller warns of the rules that the guest breaks
		found.add(m.topology.CheckHostLabels(g.Spec(), to), false)
	}

	found.add(m.uplinks.CheckPartner(g), mv.isForced || m.Self.IsDown())
}

// checkEncryption keeps the only copy of a guest on encrypted storage. A protected guest goes to a copy that exists already.
func (m *Migrator) checkEncryption(ctx context.Context, g *guest.Guest, to string) error {
	if g.HasConfiguredProtection() {
		return nil
	}

	why := m.storage.WhyUnencryptedOn(to, g.Spec(), m.storage.EncryptedDisks(ctx, g))
	if why == "" {
		return nil
	}
	return errors.New(why)
}

func (m *Migrator) checkSharedDisks(ctx context.Context, g *guest.Guest, mv move, found *findings) {
	now := g.State()
	if !g.Spec().HasSharedDisks() {
		return
	}

	problem := cmp.Or(m.storage.SharedDiskMismatch(g.Spec()), now.DiskHealth().SharedLost)
	switch {
	case problem != "":
		found.add(errors.New(problem), false)
	case now.IsRunning() || !mv.isForced:
		found.add(g.Secondary.Shared.CheckCanRelease(ctx), false)
	}
}

// checkMemory checks that the destination has room for a running guest, and can load its state.
func (m *Migrator) checkMemory(ctx context.Context, g *guest.Guest, mv move, to string, found *findings) {
	compat := g.State().QEMUCompatCheckResult()
	if mv.isDryRun && compat.State == api.TrialUnknown { // a real migration checks QEMU compatibility during pre-copy
		var err error
		compat, err = g.Primary.CheckPeerQEMUCompat(ctx)
		if err != nil {
			found.add(fmt.Errorf("it is not known whether the QEMU of node %s can load its state: %w", to, err), true)
		}
	}
	if mv.keepsMemory && compat.State == api.TrialRefused {
		found.add(errors.New(compat.Why()), false)
	}

	// The partner would take a protected guest over anyway, once this host is off.
	isDueThere := m.Self.IsDown() && mv.spec.Protection.Level == g.Spec().Protection.Level
	warnings, err := m.capacity.AdmitForFailover("migrate", mv.spec, mv.isForced)
	found.warnings = append(found.warnings, warnings...)
	found.add(err, isDueThere)
}

// preparationContext limits a long step before a move while the host goes down. A guest that cannot move needs the rest of the
// time to shut down.
func (m *Migrator) preparationContext(ctx context.Context) (context.Context, context.CancelFunc) {
	if !m.Self.IsDown() {
		return context.WithCancel(ctx)
	}
	return context.WithTimeoutCause(ctx, min(memoryCopyTime, timeLeft(ctx)/4), errNoTimeToCopy)
}

// makeDivergedWhole has the destination copy diverged disks that the guest's first write there would spoil.
func (m *Migrator) makeDivergedWhole(ctx context.Context, g *guest.Guest, to string, diverged records.DivergedDisks) error {
	ctx, cancel := m.preparationContext(ctx)
	defer cancel()

	destination := peerapi.Client(m.Peers, to)
	defer destination.Close()

	options := api.DivergedExportOptions{Epoch: diverged.Epoch, InPlace: true}
	_, err := destination.ExportKept(ctx, g.ID, options, func(api.DivergedExportProgress) error { return nil })
	if err == nil {
		return nil
	}
	return api.Errorf(api.Conflict, "migrate %s: node %s holds the only copy of some acknowledged writes, and cannot make whole images of it: %s",
		g.Name(), to, api.AsError(err).Message).
		WithHint("On that node, run `vmctl vm diverged %s --export %d --to DIR`, and then `vmctl vm diverged %[1]s --rm %[2]d`.", g.Name(), diverged.Epoch)
}

// admitSwitchover is admitMove for a guest that moves without a copy. Its error states only the cause.
func (m *Migrator) admitSwitchover(ctx context.Context, g *guest.Guest, mv move) error {
	mv.spec = g.Spec()
	mv.keepsMemory = !g.RebootsOnSwitchover()
	mv.isUrgent = m.Self.IsDown()

	_, err := m.admitMove(ctx, g, mv)
	if err != nil {
		return errors.New(migrationFailureReason(g.Name(), m.Node, err))
	}
	return nil
}

// switchOver moves a guest whose replica is in sync to its partner.
func (m *Migrator) switchOver(ctx context.Context, g *guest.Guest) error {
	err := m.admitSwitchover(ctx, g, move{})
	switch {
	case err != nil:
		return err
	case m.Self.IsDown():
		return g.Switchover.SwitchOverBeforePowerOff(ctx)
	}
	return g.Switchover.SwitchOver(ctx)
}

// AdmitResumeOnPartner fails if a guest that has crashed may not resume on its partner.
func (d *Drainer) AdmitResumeOnPartner(ctx context.Context, uuid string) error {
	g := d.Guests.Get(uuid)
	if g == nil {
		return errors.New("it was removed")
	}
	return d.migrator.admitSwitchover(ctx, g, move{hasCrashed: true})
}
