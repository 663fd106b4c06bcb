package migration_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/lease"
	"vmctl/node/service/agenttest"
	"vmctl/node/vote"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

func TestShutdownOfANodeMigratesItsGuests(t *testing.T) {
	for _, hosts := range []int{2, 3} {
		agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
			id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
			time.Sleep(10 * time.Second)
			partner := s.A.Peers.PartnerOf(id)

			_, err := s.A.Client.Shutdown(t.Context())
			s.Must(err)
			s.WantExecution(id, vmtest.Execution{Host: partner, Boot: 1})
		})
	}
}

func TestEitherHostStartsTheSiteAfterItsShutdown(t *testing.T) {
	for _, first := range []string{"a", "b"} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
			time.Sleep(2 * time.Second)
			_, err := s.B.Client.ShutDownCluster(t.Context(), api.ClusterShutdownOptions{})
			s.Must(err)
			s.WantExecution(id, vmtest.Execution{})

			time.Sleep(time.Second)
			s.Inject(agenttest.PowerCut, "a", "b", agenttest.WitnessHost)
			s.Start(agenttest.WitnessHost, first)
			time.Sleep(time.Minute)
			s.WantExecution(id, vmtest.Execution{Host: first, Boot: 2})
		})
	}
}

// startAndOrderStop returns a guest that still runs, but is meant to stop.
func startAndOrderStop(t *testing.T, s *agenttest.Site, level string) (id string) {
	id = s.A.MustRun(agenttest.Spec("web", level))
	time.Sleep(2 * time.Second)

	s.Must(s.A.Guests.Get(id).Power.SetShouldRun(t.Context(), false))
	time.Sleep(time.Second)
	return id
}

func TestGuestThatIsShuttingDownIsNotMigrated(t *testing.T) {
	for _, level := range []string{specs.ProtectNone, specs.ProtectRestart, specs.ProtectResume} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			id := startAndOrderStop(t, s, level)

			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			_, err := s.A.Client.Migrate(ctx, "web", api.MigrationOptions{}, func(api.Migration) error { return nil })
			s.A.WantRefusal(err, api.Conflict, "has not stopped yet")
			s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 1})
		})
	}
}

func TestDrainDoesNotKillAGuestThatIsShuttingDown(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := startAndOrderStop(t, s, specs.ProtectResume)

		result, err := s.A.Client.Maintenance(t.Context(), true)
		s.Must(err)
		if len(result.Stay) != 1 {
			t.Errorf("got %+v, want the guest to stay", result)
		}
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 1})
	})
}

// Like a guest that has just been created, this one is about to get its lease.
func TestMigrationToAThirdHostWaitsForTheLease(t *testing.T) {
	agenttest.WithSite(t, 3, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustCreate(agenttest.Spec("web", specs.ProtectRestart))
		time.Sleep(10 * time.Second)
		third := map[string]string{"b": "c", "c": "b"}[s.A.Peers.PartnerOf(id)]

		s.Refuse(lease.ConnectionPurpose)
		s.Refuse(vote.PurposeVote)
		s.A.Restart()
		time.Sleep(500 * time.Millisecond)
		time.AfterFunc(100*time.Millisecond, s.Heal)

		_, err := s.A.Client.Migrate(t.Context(), "web", api.MigrationOptions{To: third}, func(api.Migration) error { return nil })
		s.Must(err)
	})
}

func TestGuestThatIsShuttingDownIsNotDrilled(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		startAndOrderStop(t, s, specs.ProtectResume)

		_, err := s.A.Client.Drill(t.Context(), "web", api.DrillOptions{})
		s.A.WantRefusal(err, api.Conflict, "has not stopped yet")
	})
}

func TestGuestThatIsShuttingDownIsNotProtectedButRaisesNoAlarm(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		startAndOrderStop(t, s, specs.ProtectResume)
		time.Sleep(time.Minute)

		status, err := s.B.Client.Status(t.Context())
		s.Must(err)
		if status.Protected || !strings.HasSuffix(status.Summary, "web still runs after its stop, so it would not fail over") {
			t.Errorf("protected: %t, and the summary is %q", status.Protected, status.Summary)
		}

		alarms := append(s.A.ActiveAlarmKinds(), s.B.ActiveAlarmKinds()...)
		if len(alarms) > 0 {
			t.Errorf("a slow shutdown raises %q", alarms)
		}
	})
}
