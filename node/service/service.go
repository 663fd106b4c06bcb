package service

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/boottime"
	"vmctl/vm/disk"
	"vmctl/vm/sandbox"
	"vmctl/vm/specs"
)

// RequestTimeout limits one request to another node or to the lease core.
const RequestTimeout = 3 * time.Second

// Base is what every service needs: this node, its guests, the other nodes, and where to report.
type Base struct {
	Node     string
	StateDir string
	Boot     boottime.Boot
	DB       *store.DB
	Self     *cluster.LocalNode
	Guests   *guest.Manager
	Peers    *cluster.Peers
	Journal  *events.Journal
	Alarms   *events.Alarms
	Log      *slog.Logger
}

// StandbyOf returns the node of a guest's pair that does not own it, as far as this node knows.
func (b *Base) StandbyOf(now state.State) string {
	switch p := now.Record().Placement; {
	case now.IsOwner():
		return now.Partner()
	case !now.IsUnseated():
		return b.Node
	case p != nil:
		return p.Partner
	}
	return now.OwnerName() // no node has to leave room for the guest
}

// DescribePartner names a guest's partner for a message, as in "node b".
func (b *Base) DescribePartner(uuid string) string {
	if partner := b.Peers.PartnerOf(uuid); partner != "" {
		return "node " + partner
	}
	return "the guest's partner"
}

// OwnedGuest returns the named guest, or an error if this node does not own it.
func (b *Base) OwnedGuest(name string) (*guest.Guest, error) {
	g, err := b.Guests.Lookup(name)
	if err != nil {
		return nil, err
	}
	if g.State().Owner() == "" {
		return nil, api.Errorf(api.Conflict, "it is not known which node owns %s", name).
			WithHint("Try again. If its host has lost its database, `vmctl vm register %s` on that host recovers the guest, "+
				"and `vmctl vm rm %s --force` removes it.", name, name)
	}
	if b.HasRemovedOwner(g) {
		return nil, api.Errorf(api.Conflict, "%s belongs to node %s, which was removed", g.Name(), g.OwnerName()).WithHint("%s", b.AdviseRecovery(g))
	}
	if !g.IsOwner() {
		return nil, api.Errorf(api.Conflict, "%s belongs to node %s now", g.Name(), g.OwnerName()).WithHint("Try again.")
	}
	return g, nil
}

// SpecError maps errors of package vm to API error codes.
func SpecError(err error) error {
	if errors.Is(err, disk.ErrTooLarge) {
		return api.Errorf(api.Usage, "%v", err).
			WithHint("Make the disk smaller, or put the agent's --state-dir on a file system that allows larger files: " +
				"ext4 up to 16 TiB, XFS and btrfs up to 8 EiB.")
	}
	if errors.Is(err, specs.ErrBadSpec) {
		return api.AsSpecError(err)
	}
	codes := []struct {
		is   error
		code api.Code
	}{
		{disk.ErrDownloadNotStandalone, api.Unsafe}, {disk.ErrForeignFile, api.Unsafe}, {sandbox.ErrRequired, api.Unsafe},
		{disk.ErrFreeSpaceReserved, api.Conflict},
		{vm.ErrInUse, api.Conflict}, {vm.ErrExists, api.Conflict}, {vm.ErrRunning, api.Conflict},
		{vm.ErrStopped, api.Conflict}, {vm.ErrNotFound, api.NotFound}, {os.ErrNotExist, api.Usage}, {vm.ErrNoSpace, api.Conflict},
	}
	for _, c := range codes {
		if errors.Is(err, c.is) {
			return &api.Error{Code: c.code, Message: err.Error()}
		}
	}
	return err
}

// Prefixed says in an error what was attempted.
func Prefixed(attempt string, err error) error {
	e := *api.AsError(err)
	e.Message = attempt + ": " + e.Message
	return &e
}

// StoreWithLevel changes a guest's protection level in two places: first in the lease core, which
// decides failovers, and then in the guest record, by calling update. If the record cannot be
// stored, the lease core gets the old level back, so that failovers follow the level that the user
// sees.
func StoreWithLevel(ctx context.Context, g *guest.Guest, level string, update func(*records.Guest)) error {
	before := g.Spec().Protection.Level
	if err := ChangeLeaseLevel(ctx, g, before, level); err != nil {
		return err
	}
	err := g.UpdateRecord(update)
	if err != nil {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), RequestTimeout)
		defer cancel()
		if ChangeLeaseLevel(ctx, g, level, before) != nil {
			g.Lease.MarkLeaseRecordStale() // the undo needs the same failing database, so have it retried later
		}
	}
	return err
}

// ChangeLeaseLevel passes a changed protection level to the lease core.
func ChangeLeaseLevel(ctx context.Context, g *guest.Guest, from, to string) error {
	if from == to {
		return nil
	}
	return g.Lease.RequestFromLeaseCore(ctx, func(id uint64, guest ha.GuestID) ha.Event {
		return ha.SetLevel{ID: id, Guest: guest, Level: ha.ProtectionLevel(to)}
	})
}

// PromoteCommandLine returns the command line that promotes a guest.
func PromoteCommandLine(guestName string) string {
	return "vmctl ha promote " + guestName + " --confirm-peer-off"
}

// BlocksFailoverPersistently reports whether verdict, the reason why a guest has not failed over,
// will hold for as long as the guest's owner is unreachable. Waiting does not help in that case.
func BlocksFailoverPersistently(verdict ha.LeaseVerdict) bool {
	switch verdict {
	case ha.NoTiebreaker, ha.VerdictOwnerLacksTiebreaker, ha.ReplicaOutdated, ha.ReplicaNotReady, ha.NoWitness, ha.OwnerNotSeen, ha.FenceFailed,
		ha.WitnessDisagrees:
		return true
	}
	return false
}

// ReasonTakingOver is shown for a stopped guest until its new owner has turned the replica into the
// guest's own disks.
const ReasonTakingOver = "this node is taking it over"

// Seconds converts a time of the API to a duration.
func Seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

// Milliseconds converts a duration to a time of the API.
func Milliseconds(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }
