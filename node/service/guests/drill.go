package guests

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/lease"
	"vmctl/node/operation"
	"vmctl/node/peerapi"
	"vmctl/node/service"
	"vmctl/node/service/status"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// Driller rehearses the failover of one guest. The lease, the vote and the takeover are the real ones; only the host stays up.
type Driller struct {
	Power  *Power
	Core   *lease.Driver
	Status *status.Service
}

const (
	// drillSettleTime lets a guest that has just started or arrived gain its protection.
	drillSettleTime = 5 * time.Second
	// drillMargin is how much longer than predicted the partner may take before the owner renews the lease again.
	drillMargin = 5 * time.Second
)

// Drill stops renewing one guest's lease, until its partner has taken it over.
func (d Driller) Drill(ctx context.Context, guestName string, options api.DrillOptions) (result api.Drill, err error) {
	g, err := d.Power.OwnedGuest(guestName)
	if err != nil {
		return result, err
	}

	command := guest.Command{Kind: operation.Drill, Attempt: "drill"}
	err = g.Do(ctx, command, func(ctx context.Context, op *guest.Operation) (err error) {
		result, err = d.drill(ctx, g, op, options)
		return err
	})
	return result, err
}

func (d Driller) drill(ctx context.Context, g *guest.Guest, op *guest.Operation, options api.DrillOptions) (result api.Drill, err error) {
	var cutAt time.Time
	err = op.Step(ctx, func() (err error) {
		cutAt, err = d.failOver(ctx, g, options)
		return err
	})
	if err != nil {
		return result, service.Prefixed("drill "+g.Name(), err)
	}
	ctx, cancel := context.WithTimeout(ctx, guest.StartTimeout)
	defer cancel()
	owner := peerapi.Client(d.Power.Peers, g.OwnerName())
	defer owner.Close()
	for ; ctx.Err() == nil; wait.Sleep(ctx, 20*time.Millisecond) {
		if v, err := owner.VM(ctx, g.ID); err == nil && v.State == string(vm.StateRunning) {
			return api.Drill{VM: v.Name, From: d.Power.Node, To: v.Owner, Booted: v.Booted, DowntimeSeconds: time.Since(cutAt).Seconds()}, nil
		}
	}
	return result, api.Errorf(api.Failed, "drill %s: node %s has taken it over, but it does not run there", g.Name(), g.OwnerName()).
		WithHint("See `vmctl ha why %s`.", g.Name())
}

// failOver must be called within a step.
func (d Driller) failOver(ctx context.Context, g *guest.Guest, options api.DrillOptions) (cutAt time.Time, err error) {
	m, partner := g.State().Machine(), d.Power.Peers.PartnerOf(g.ID)
	expected, err := d.check(ctx, g, options)
	if err != nil || m == nil {
		return cutAt, cmp.Or(err, errors.New("it is just starting"))
	}
	d.Power.Journal.Record(events.Warning, "drill", g.Name(), fmt.Sprintf("a drill cuts %s off, so that node %s takes it over", g.Name(), partner))
	cutOff := func() error {
		defer d.Core.WithholdRenewals(g.ID, m.Epoch)()
		for cutAt = time.Now(); g.IsOwner(); wait.Sleep(ctx, 10*time.Millisecond) {
			if !d.Power.Peers.IsReachable(partner) {
				return api.Errorf(api.Failed, "node %s has become unreachable, so this node renews its lease again", partner).WithHint("See `vmctl status`.")
			}
			if ctx.Err() != nil || time.Since(cutAt) > expected+drillMargin {
				return cmp.Or(ctx.Err(), error(api.Errorf(api.Failed, "node %s has not taken it over, so this node renews its lease again", partner).
					WithHint("`vmctl --node %s ha why %s` says why.", partner, g.Name())))
			}
		}
		return nil
	}
	if options.Abrupt {
		err = cutOff()
	} else {
		err = g.Switchover.WhilePausedAtCheckpoint(ctx, m, cutOff)
	}
	return cutAt, err
}

// check refuses a drill that is expected to harm the guest or its host. It returns when the failover is due.
func (d Driller) check(ctx context.Context, g *guest.Guest, options api.DrillOptions) (time.Duration, error) {
	spec := g.Spec()
	for began := time.Now(); ; wait.Sleep(ctx, 200*time.Millisecond) {
		site, err := d.Status.Status(ctx)
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return 0, err
		}
		risk := slices.IndexFunc(site.Risks, func(p api.FailoverPrediction) bool { return p.VM == spec.Name })
		switch state := d.Power.viewer.View(ctx, g).State; {
		case state != string(vm.StateRunning):
			return 0, api.Errorf(api.Conflict, "it is %s", state)
		case !g.ShouldRun():
			return 0, api.Errorf(api.Conflict, "%v", guest.ErrStopping).
				WithHint("Repeat `vmctl vm stop %s`, or cancel the stop with `vmctl vm start %[1]s`.", spec.Name)
		case spec.Protection.Level == specs.ProtectNone:
			return 0, api.Errorf(api.Conflict, "it is not protected").WithHint("Run `vmctl vm set %s --protection resume`.", spec.Name)
		case spec.Recovery.Action == specs.RecoverLeaveStopped:
			return 0, api.Errorf(api.Conflict, "with --recovery leave, a failover would not start it")
		case site.Cluster == nil || site.Cluster.Mode != string(ha.ModeWitness) || spec.HasSharedDisks():
			return 0, api.Errorf(api.Conflict, "a single guest fails over only with a witness or a third host, and without shared disks").
				WithHint("Fencing would hit all guests of the host. `vmctl ha what-if %s` predicts a failover.", d.Power.Node)
		case !options.Abrupt && (!spec.Protection.ResumesOnFailover() || spec.Recovery.Action != specs.RecoverResume):
			return 0, api.Errorf(api.Unsafe, "a failover boots it, as after a power cut").WithHint("Use --abrupt to accept that.")
		case !options.Abrupt && spec.Isolation == specs.OnLeaseExpiryKill:
			return 0, api.Errorf(api.Unsafe, "with isolation stop, it would reboot if the failover did not happen").WithHint("Use --abrupt to accept that.")
		case risk < 0:
			return service.Seconds(site.Cluster.TakeoverSeconds),
				cmp.Or(d.Power.Peers.CheckAcceptsGuests(d.Power.Peers.PartnerOf(g.ID)), g.RefuseIf(ctx, "cut off", guest.InTransition))
		case time.Since(began) > drillSettleTime:
			return 0, api.Errorf(api.Unsafe, "%s", site.Risks[risk].Reason).WithHint("Nothing was changed. Try again when `vmctl status` says PROTECTED.")
		}
	}
}
