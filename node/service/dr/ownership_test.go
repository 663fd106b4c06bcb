package dr_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

const hq = agenttest.SecondSite

// sites is a pair that runs the guest till on a, and a second site with a point of it.
type sites struct {
	*agenttest.Site
	id string
}

func withSites(t *testing.T, test func(*testing.T, sites)) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.AddSecondSite()
		id := s.A.MustRun(agenttest.Spec("till", specs.ProtectResume))
		_, err := s.A.DR().Enable(t.Context(), "till", api.DREnableOptions{})
		s.Must(err)
		time.Sleep(5 * time.Second)
		test(t, sites{s, id})
	})
}

func (s sites) promote() error {
	_, err := s.Second.DR().Promote(s.T.Context(), "till", api.DRPromoteOptions{ConfirmSiteOff: true}, agenttest.IgnoreProgress)
	return err
}

func TestRunningGuestIsNotPromoted(t *testing.T) {
	withSites(t, func(_ *testing.T, s sites) {
		s.Second.WantRefusal(s.promote(), api.Unsafe, "run")
		s.WantExecution(s.id, vmtest.Execution{Host: "a", Boot: 1})
	})
}

func TestFailoverDoesNotWaitForTheSecondSite(t *testing.T) {
	withSites(t, func(_ *testing.T, s sites) {
		s.Inject(agenttest.PowerCut, hq, "a")
		time.Sleep(3 * time.Second)
		s.WantExecution(s.id, vmtest.Execution{Host: "b", Boot: 1})
	})
}

func TestLostSiteReturnsWithoutItsLine(t *testing.T) {
	withSites(t, func(t *testing.T, s sites) {
		s.Inject(agenttest.PowerCut, "a", "b")
		time.Sleep(time.Minute)
		s.Must(s.promote())

		s.Inject(agenttest.Isolation, hq)
		s.Start("a", "b")
		time.Sleep(time.Minute)
		if !slices.Contains(s.A.ActiveAlarmKinds(), "till/dr-unconfirmed") {
			t.Errorf("no alarm says that the guest waits: %q", s.A.ActiveAlarmKinds())
		}

		s.Heal()
		time.Sleep(30 * time.Second)
		s.A.WantRefusal(s.A.Do("till", api.Start), api.Unsafe, "would run twice")
		s.WantExecution(s.id, vmtest.Execution{Host: hq, Boot: 2})

		_, err := s.A.DR().Move(t.Context(), "till", api.DRMoveOptions{Here: true}, agenttest.IgnoreProgress)
		s.Must(err)
		s.WantExecution(s.id, vmtest.Execution{Host: "a", Boot: 3})
	})
}

func TestUserConfirmsThatNothingWasPromoted(t *testing.T) {
	withSites(t, func(t *testing.T, s sites) {
		s.Inject(agenttest.PowerCut, hq, "a", "b")
		s.Start("a", "b")
		time.Sleep(30 * time.Second)
		s.WantExecution(s.id, vmtest.Execution{})

		s.Must(s.A.DR().ConfirmNotPromoted(t.Context(), "till"))
		time.Sleep(30 * time.Second)
		s.WantExecution(s.id, vmtest.Execution{Host: "a", Boot: 2})
	})
}

func TestRehearsalLeavesTheGuestAlone(t *testing.T) {
	withSites(t, func(t *testing.T, s sites) {
		work, err := s.Second.DR().Test(t.Context(), "till", api.DRTestOptions{TimeoutSeconds: 5}, agenttest.IgnoreProgress)
		s.Must(err)
		if len(work.Started) != 1 || work.Started[0].Failed == "" || len(s.Second.Guests.List()) > 0 {
			t.Errorf("a guest without a login prompt must fail its test, and be removed: %+v", work)
		}

		work, err = s.Second.DR().Test(t.Context(), "till", api.DRTestOptions{Keep: true}, agenttest.IgnoreProgress)
		s.Must(err)
		s.WantExecution(work.Started[0].UUID, vmtest.Execution{Host: hq, Boot: 1})
		s.WantExecution(s.id, vmtest.Execution{Host: "a", Boot: 1})
	})
}

func TestInterruptedRehearsalIsRemoved(t *testing.T) {
	withSites(t, func(t *testing.T, s sites) {
		time.AfterFunc(5*time.Second, func() { s.Inject(agenttest.AgentKill, hq) })
		_, err := s.Second.DR().Test(t.Context(), "till", api.DRTestOptions{}, agenttest.IgnoreProgress)
		if err == nil || s.Second.QEMU.Running() != 1 {
			t.Fatalf("the rehearsal was not interrupted: %v", err)
		}

		s.Start(hq)
		time.Sleep(10 * time.Second)
		if len(s.Second.Guests.List()) > 0 || s.Second.QEMU.Running() > 0 {
			t.Error("the test guest remains")
		}
	})
}

func TestGuestStopsAskingAfterItsReplicationEnds(t *testing.T) {
	withSites(t, func(t *testing.T, s sites) {
		ctx := t.Context()
		s.Must(s.A.DR().Disable(ctx, "till", api.DRDisableOptions{}))
		points, err := s.Second.DR().Points(ctx, "till")
		if err != nil || len(points) == 0 {
			t.Errorf("the points have not stayed: %v", err)
		}
		s.Must(s.Second.DR().Disable(ctx, "till", api.DRDisableOptions{DeletePoints: true}))
		s.Must(s.A.DR().RemoveSite(ctx, hq))
		s.Must(s.Second.DR().RemoveSite(ctx, agenttest.HomeSite))

		s.Inject(agenttest.PowerCut, hq)
		s.Must(s.A.Do("till", api.Stop))
		s.Must(s.A.Do("till", api.Start))
		s.WantExecution(s.id, vmtest.Execution{Host: "a", Boot: 2})
	})
}

func TestSecondSiteFetchesAndReturnsTheGuest(t *testing.T) {
	withSites(t, func(t *testing.T, s sites) {
		_, err := s.Second.DR().Move(t.Context(), "till", api.DRMoveOptions{Here: true}, agenttest.IgnoreProgress)
		s.Must(err)
		s.WantExecution(s.id, vmtest.Execution{Host: hq, Boot: 2})
		time.Sleep(10 * time.Second)

		_, err = s.Second.DR().Move(t.Context(), "till", api.DRMoveOptions{}, agenttest.IgnoreProgress)
		s.Must(err)
		s.WantExecution(s.id, vmtest.Execution{Host: "a", Boot: 3})
	})
}

func TestFailedStartAfterAFailbackIsNotSaidToBeRetried(t *testing.T) {
	for range 5 { // the failure races with the end of the takeover
		withSites(t, func(t *testing.T, s sites) {
			_, err := s.A.DR().Move(t.Context(), "till", api.DRMoveOptions{}, agenttest.IgnoreProgress)
			s.Must(err)
			time.Sleep(time.Minute)

			s.A.QEMU.OnLaunch = func() error { return errors.New("QEMU is broken") }
			_, err = s.A.DR().Move(t.Context(), "till", api.DRMoveOptions{Here: true}, agenttest.IgnoreProgress)
			if err == nil {
				t.Fatal("the move has succeeded")
			}
			hint := api.AsError(err).Hint
			if !strings.Contains(hint, "vmctl vm start till") || strings.Contains(hint, "keeps trying") {
				t.Errorf("the hint of %q is %q", err, hint)
			}
		})
	}
}

// TestFailbackOutlastsTheReturnOfTheFormerGuest cuts a host off while it removes the former guest, so that its partner takes
// that guest over, with disks that lack all writes of the second site.
func TestFailbackOutlastsTheReturnOfTheFormerGuest(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		s.AddSecondSite()
		id := s.A.MustRun(agenttest.Spec("till", specs.ProtectRestart))
		_, err := s.A.DR().Enable(t.Context(), "till", api.DREnableOptions{})
		s.Must(err)
		time.Sleep(10 * time.Second)
		_, err = s.A.DR().Move(t.Context(), "till", api.DRMoveOptions{}, agenttest.IgnoreProgress)
		s.Must(err)
		time.Sleep(10 * time.Second)
		former := s.A.Guests.Get(id).State().Record().Created

		isCut := false
		s.OnStep(func(step agenttest.Step) *agenttest.Fault {
			if isCut || step.Host != "a" || !strings.Contains(step.Subject, "lease.Driver.persist") {
				return nil
			}
			isCut = true
			time.AfterFunc(5*time.Second, s.Heal)
			return &agenttest.Fault{Kind: agenttest.Isolation, Hosts: []string{"a"}}
		})
		_, _ = s.A.DR().Move(t.Context(), "till", api.DRMoveOptions{Here: true}, agenttest.IgnoreProgress) // vmctl keeps trying
		time.Sleep(2 * time.Minute)

		if !strings.Contains(s.Log(), "event=guest-taken") {
			t.Fatal("no host has taken the former guest over")
		}
		if created := s.A.Guests.Get(id).State().Record().Created; created.Equal(former) {
			t.Error("the former guest counts as the one that has come back")
		}
		execution, isExecuting := s.QEMU.Execution(id)
		if !isExecuting || execution.Host == hq {
			t.Errorf("the guest does not run at its home site: %+v", execution)
		}
	})
}
