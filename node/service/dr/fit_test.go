package dr

import (
	"errors"
	"net"
	"reflect"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// destination is a site that has a point of a guest that the other site holds.
type destination struct {
	*agenttest.Agent
	w *worker
}

// newDestination returns the accepting site if former is nil, and otherwise the home that the guest has left with that spec.
func newDestination(n *agenttest.Agent, theirs specs.Spec, former *specs.Spec) destination {
	ctx := n.T.Context()
	s := serviceOf(n)
	d := destination{n, s.workerOf(theirs.UUID)}

	claim := offsite.Claim{Tenure: offsite.Tenure{Generation: 1, Holder: "shop"}, Stage: offsite.Released, Site: "other", Former: former}
	if former == nil {
		_, err := s.Accept(ctx, "other", api.DRAcceptOptions{Networks: map[string]string{"br0": "br0", "back": "back", "tap0": "tap0", "user": "user"}})
		n.Must(err)
		n.Must(s.claims.progress.Set(theirs.UUID, &progress{Name: theirs.Name, RPO: time.Minute}))
	} else {
		claim.Tenure = offsite.Tenure{Generation: 2, Holder: offsite.Acceptor}
		n.Must(s.sites.Set("other", &records.DRSite{ID: "shop"}))
		n.Must(s.enable(theirs.UUID, theirs.Name, records.DRGuest{RPO: time.Minute}))
	}
	n.Must(storeClaim(s, theirs.UUID, claim))

	from, point := snapshotstest.NewHost(n.T).SnapshotOf(snapshot.Record{Spec: theirs, RecoveryPoint: true})
	inbox, err := s.inboxes.of(ctx, d.standing())
	n.Must(err)
	n.Must(inbox.Import(ctx, from, point, func(int64) {}))
	return d
}

func (d destination) standing() standing {
	st, err := d.w.claims.standingOf(d.w.id)
	d.Must(err)
	return st
}

func (d destination) status() offsite.Status { return d.w.status(d.standing(), d.w.state()) }

func (d destination) hear(theirs offsite.Status) {
	near, far := net.Pipe()
	ours := offsite.NewSession(d.T.Context(), near)
	defer ours.Close()
	other := offsite.NewSession(d.T.Context(), far)
	defer other.Close()

	go func() { _ = other.SendStatus(theirs) }()
	_, err := ours.AwaitGreeting()
	d.Must(err)
	_, err = d.w.hear("other", ours)
	d.Must(err)
}

// move plays the other site's part in the move of a stopped guest. It returns a refusal that comes before the handover.
func (d destination) move(size offsite.Size) (specs.Spec, error) {
	st := d.standing()
	store, points, err := d.w.service.pointsOf(d.T.Context(), st)
	d.Must(err)
	if err := d.w.prepareMove(d.T.Context(), candidate{st, store, points[0]}, offsite.MoveRequest{ID: "move", Size: size}); err != nil {
		return specs.Spec{}, err
	}

	tenure := offsite.Tenure{Generation: st.claim.Tenure.Generation + 1, Holder: st.self(), HandoverPoint: points[0].ID}
	d.hear(offsite.Status{Tenure: tenure, RPO: time.Minute})
	d.Must(d.w.takeOver(d.T.Context(), d.standing()))
	return snapshots.FinalSpec(d.Guests.Get(d.w.id).State().Record()), nil
}

func tillWithCPUs(cpus int) specs.Spec {
	spec := agenttest.Spec("till", specs.ProtectNone)
	spec.CPUs = cpus
	return spec.WithDefaults(vm.Host{})
}

func TestMoveAndFailbackKeepOrReportEveryField(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	for _, spec := range snapshotstest.FilledSpecs() {
		current := spec
		for _, former := range []*specs.Spec{nil, &spec} {
			agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
				n.InstallQEMUImg()
				d := newDestination(n, current, former)
				arrived, err := d.move(offsite.Size{})
				n.Must(err)
				snapshotstest.ExpectKeptOrReported(t, spec, arrived, []string{d.status().ArrivalWarnings})
				current = arrived
			})
		}
	}
}

func TestAllCommandsFindTheSameObstacle(t *testing.T) {
	for _, lack := range []struct {
		cpus    int
		network error
		code    api.Code
		says    string
	}{{8, nil, api.Usage, "cpus 8"}, {1, errors.New("there is no bridge br71"), api.Unsafe, "br71"}} {
		agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
			d := newDestination(n, tillWithCPUs(lack.cpus), nil)
			n.SetMissingPrerequisite(lack.network)

			_, err := d.w.service.Test(t.Context(), "till", "", api.DRTestOptions{}, func(api.DRProgress) {})
			n.WantRefusal(err, lack.code, "a promotion would be refused")
			_, err = d.w.service.Promote(t.Context(), "till", "", api.DRPromoteOptions{ConfirmSiteOff: true}, func(api.DRProgress) {})
			n.WantRefusal(err, lack.code, lack.says)
			_, err = d.move(offsite.Size{})
			n.WantRefusal(err, lack.code, lack.says)

			d.w.updateObstacle(t.Context(), d.standing())
			shown := d.w.service.Copies()[0].Obstacle
			if !strings.Contains(shown, lack.says) || d.status().Obstacle != shown {
				t.Errorf("the status shows %q, and the other site is told %q", shown, d.status().Obstacle)
			}
		})
	}
}

func TestAcceptWarnsOfAMissingBridge(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.SetMissingPrerequisite(errors.New("there is no such bridge"))
		source, err := s.dr.Accept(t.Context(), "leeds", api.DRAcceptOptions{Networks: map[string]string{"br0": "br71"}})
		if err != nil || !strings.Contains(strings.Join(source.Warnings, ""), "br71") {
			t.Errorf("the warnings are %q: %v", source.Warnings, err)
		}
	})
}

func TestGuestShrinksForTheOtherSiteOnly(t *testing.T) {
	original := tillWithCPUs(4)
	var away specs.Spec
	var told offsite.Status

	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		hq := newDestination(n, original, nil)
		options := api.DRPromoteOptions{GuestSize: api.GuestSize{CPUs: 1, MemoryBytes: 32 << 20}}
		_, _, err := hq.w.claimByForce(t.Context(), time.Now(), options, offsite.Mapping{})
		n.Must(err)
		n.Must(hq.w.takeOver(t.Context(), hq.standing()))

		away = n.Guests.Get(original.UUID).Spec()
		told = hq.status()
		if away.CPUs != 1 || away.Memory != 32*specs.MiB {
			t.Errorf("the promoted guest has %d CPUs and %v", away.CPUs, away.Memory)
		}
	})

	for size, wantCPUs := range map[offsite.Size]int{{}: 4, {CPUs: 2}: 2} {
		agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
			home := newDestination(n, away, &original)
			home.hear(told)
			back, err := home.move(size)
			if err != nil || back.CPUs != wantCPUs || back.Memory != original.Memory {
				t.Errorf("with %+v, it returns with %d CPUs and %v: %v", size, back.CPUs, back.Memory, err)
			}
		})
	}
}

func TestFailbackCanChooseAnotherPool(t *testing.T) {
	theirs := specs.Spec{Disks: []specs.Disk{{Name: "root", Pool: "big"}}}
	former := specs.Spec{Disks: []specs.Disk{{Name: "root", Pool: "full"}}}
	chosen := offsite.Mapping{Pools: map[string]string{"big": "spare"}}

	spec, _ := chosen.Apply(theirs, withoutRemapped(&former, theirs, chosen))
	if spec.Disks[0].Pool != "spare" {
		t.Errorf("the disk goes to pool %s", spec.Disks[0].Pool)
	}
}

func TestRebuiltSiteRegainsItsSettings(t *testing.T) {
	want := records.DRGuest{RPO: 2 * time.Minute, Rate: 1 << 20, StartsIfUnreachable: true}
	unset := snapshotstest.UnsetFields(want)
	if strings.Join(unset, " ") != "Networks Pools" { // the command that fetches the guest gives those
		t.Errorf("the test leaves %q unset", unset)
	}

	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		hq := newDestination(n, tillWithCPUs(1), nil)
		st := hq.standing()
		hq.hear(hq.w.status(standing{claim: st.claim, enabled: &want}, workerState{}))
		st.id = ""
		listing, err := hq.w.service.list(t.Context(), st)
		n.Must(err)
		if got, _ := rememberedSettings("till", listing.Settings[hq.w.id]); !reflect.DeepEqual(got, want) {
			t.Errorf("the settings are %+v", got)
		}

		listing.Settings = nil // as from release 0.4.0
		if _, warnings := rememberedSettings("till", listing.Settings[hq.w.id]); len(warnings) != 1 || !strings.Contains(warnings[0], "RPO") {
			t.Errorf("the warnings are %q", warnings)
		}
	})
}

func TestOnlyTheDestinationForcesAMove(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		d := newDestination(n, tillWithCPUs(1), nil)
		n.SetMissingPrerequisite(errors.New("there is no bridge br71"))
		_, err := d.w.service.Move(t.Context(), "till", "", api.DRMoveOptions{Force: true}, func(api.DRProgress) {})
		n.WantRefusal(err, api.Usage, "--from")

		options := api.DRMoveOptions{Here: true, Force: true}
		err = d.w.requestMove(t.Context(), d.standing(), offsite.MoveRequest{ID: "move"}, options, func(api.DRPhase, int64) {})
		n.WantRefusal(err, api.Unreachable, "not connected")

		// The fixture fails every prerequisite, so the move gets as far as the check of devices, which force does not skip.
		_, err = d.move(offsite.Size{})
		n.WantRefusal(err, api.Conflict, "Plug the device in")
	})
}

func TestFailbackKeepsTheOtherSitesTemplateSetting(t *testing.T) {
	for _, isTemplate := range []bool{false, true} {
		spec := standing{}.withFormerSettings(specs.Spec{Template: isTemplate}, specs.Spec{Template: !isTemplate})
		if spec.Template != isTemplate {
			t.Errorf("a guest that had template %t there returns with %t", isTemplate, spec.Template)
		}
	}
}
