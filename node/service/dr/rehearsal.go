package dr

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/vm/localtime"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

const defaultTestTimeout = 10 * time.Minute

// Test implements api.DisasterRecovery.
func (s *Service) Test(ctx context.Context, guestName, site string, o api.DRTestOptions, onProgress func(api.DRProgress)) (work api.DRProgress, err error) {
	list, release, err := s.candidates(ctx, site, append([]string{guestName}, o.Also...), o.Point)
	defer release()
	if err != nil {
		return work, err
	}
	chosen := choices{mapping: offsite.Mapping{Networks: o.Networks, Pools: o.Pools}, size: o.GuestSize, allowUnencrypted: o.AllowUnencrypted}
	work.Warnings, err = s.rehearseChecks(ctx, list, chosen, o.Force)
	if err != nil {
		return work, err
	}

	err = s.Guests.DoOnHost(ctx, operation.RecoveryTest, func(_ context.Context, op *guest.HostOperation) error {
		work, err = s.startTestGuests(ctx, op, list, chosen, o, work, onProgress)
		return err
	})
	return work, err
}

// startTestGuests starts an isolated copy of each candidate, and removes the copies unless the user wants to keep them.
func (s *Service) startTestGuests(ctx context.Context, op *guest.HostOperation, list []candidate, chosen choices, o api.DRTestOptions,
	work api.DRProgress, onProgress func(api.DRProgress),
) (_ api.DRProgress, err error) {
	// Each creation is a stored operation too, so it gets a job of its own.
	creating := func() context.Context {
		return operation.WithJob(ctx, operation.Job{ID: operation.NewJobID(), User: operation.JobOf(ctx).User})
	}
	var test operation.RecoveryTestParams
	var copies []snapshot.Snapshot
	var arrivals []snapshots.Arrival
	networks := closedNetworks{prefix: "t" + op.Header().ID[:6] + "-"}
	for _, c := range list {
		snap := s.arrivalOf(c, chosen).Snapshot
		snap.VM, snap.Spec = uuid.NewString(), networks.isolate(snap.Spec, c.claim.Site)
		snap.Spec.UUID = snap.VM
		if _, exists := s.Guests.LookupSpec(snap.Spec.Name); exists {
			return work, api.Errorf(api.Conflict, "test %s: guest %s exists", c.name(), snap.Spec.Name).WithHint("Remove it with `vmctl vm rm %s --force`.", snap.Spec.Name)
		}
		arrivals = append(arrivals, snapshots.Arrival{Snapshot: snap, Store: c.store, Starts: true, IsInstant: true, IsClone: true})
		copies = append(copies, snap)
		test.Guests = append(test.Guests, snap.VM)
	}
	if err := s.fit.Check(ctx, "start", o.Force, arrivals...); err != nil {
		return work, err
	}
	if err := op.Store(test); err != nil {
		return work, err
	}
	defer func() {
		if err != nil || !o.Keep {
			err = cmp.Or(err, s.removeTestGuests(s.lifetime, test))
		}
	}()
	for i, c := range list {
		snap, began := copies[i], time.Now()
		work.VM, work.Phase = c.name(), api.DRStarting
		onProgress(work)
		damage := watchForDamage(c.store, snap.Key)
		if _, err := s.restoreInstantly(creating(), c.store, snap, c.claim.Site, true); err != nil {
			return work, service.Prefixed("test "+c.name(), err)
		}
		result := api.DRStarted{VM: snap.Spec.Name, UUID: snap.VM, Point: viewPoint(c.point.Summary(time.Now()))}
		awaitsBoot := !o.Keep || o.Console != ""
		if awaitsBoot {
			if result.Failed, err = s.awaitBoot(ctx, snap.VM, o, damage); err != nil {
				return work, err
			}
		}
		if damage.isDamaged(ctx) {
			result.Failed = damagedPoint
		}
		if awaitsBoot || result.Failed != "" {
			s.recordTest(c, result.Failed)
		}
		result.Seconds = time.Since(began).Seconds()
		work.Started = append(work.Started, result)
	}
	work.Phase = api.DRDone
	return work, nil
}

func (s *Service) recordTest(c candidate, failed string) {
	text := fmt.Sprintf("the recovery point of %s from site %s of %s", c.name(), c.claim.Site, localtime.Format(c.point.Taken))
	if failed == "" {
		s.Journal.Record(events.Info, "dr-tested", "", text+" boots")
	} else {
		s.Journal.Record(events.Warning, "dr-tested", "", text+" fails its test: "+failed)
	}
}

// closedNetworks gives the guests of a test one private network for each of theirs, so that a router forms no loop.
type closedNetworks struct {
	prefix    string
	originals []string
}

// isolate returns the spec of a test guest, which keeps its MAC addresses and can reach only the other guests of its test.
func (n *closedNetworks) isolate(spec specs.Spec, site string) specs.Spec {
	spec.Name = strings.TrimRight((specs.RecoveryTestPrefix + spec.Name)[:min(len(specs.RecoveryTestPrefix+spec.Name), 63)], ".-")
	spec.Labels, spec.Devices = map[string]string{specs.RecoveryTestLabel: site}, spec.EmptyPorts()
	spec.Autostart, spec.Template, spec.Recovery = false, false, specs.Recovery{}
	spec.Locked = false
	spec.Protection, spec.Restart = specs.Protection{Level: specs.ProtectNone}, specs.Restart{Policy: specs.RestartNever}
	for i, nic := range spec.NICs {
		original := fmt.Sprint(site, "/", nic.Bridge, "/", nic.Tap, "/", nic.VLAN)
		if !slices.Contains(n.originals, original) {
			n.originals = append(n.originals, original)
		}
		name := fmt.Sprint(n.prefix, slices.Index(n.originals, original))
		spec.NICs[i] = specs.NIC{
			Type: specs.NICBridge, Network: name, Bridge: specs.PrivateBridgeName(name), MAC: nic.MAC, Model: nic.Model, Removable: nic.Removable, Slot: nic.Slot,
		}
	}
	return spec
}

// awaitBoot returns why a test guest has not shown that it is up, or "".
func (s *Service) awaitBoot(ctx context.Context, id string, o api.DRTestOptions, damage damageWatch) (failed string, _ error) {
	g, err := s.OwnedGuest(id)
	if err != nil {
		return "", err
	}
	timeout, marker := cmp.Or(service.Seconds(o.TimeoutSeconds), defaultTestTimeout), cmp.Or(o.Console, snapshots.LoginPrompt)
	for began := time.Now(); !snapshots.HasBooted(g, marker); {
		switch {
		case damage.wasMet():
			return damagedPoint, nil
		case !g.IsRunning():
			return "it stopped before it had booted", nil
		case time.Since(began) > timeout:
			return fmt.Sprintf("within %v no guest agent answered, and there was no %q on its console", timeout, marker), nil
		case !wait.Sleep(ctx, tick/5):
			return "", context.Cause(ctx)
		}
	}
	return "", nil
}

func (s *Service) undoTest(ctx context.Context, op operation.Stored[operation.RecoveryTestParams]) (isCompleted bool, _ error) {
	return false, s.removeTestGuests(ctx, op.Params)
}

func (s *Service) removeTestGuests(ctx context.Context, test operation.RecoveryTestParams) (err error) {
	for _, id := range test.Guests {
		if s.Guests.Get(id) != nil {
			err = errors.Join(err, s.Agent.Remove(ctx, id, true))
		}
	}
	return err
}
