package migration_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

func TestMigrationEndsWhenItsGuestIsKilledOnArrival(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
		time.Sleep(3 * time.Second)

		// The slow launch lets the kill arrive before the source has seen the guest run.
		s.B.QEMU.OnLaunch = func() error {
			time.Sleep(time.Second / 3)
			return nil
		}
		migrated := make(chan error, 1)
		go func() {
			_, err := s.A.Client.Migrate(t.Context(), "web", api.MigrationOptions{To: "b"}, agenttest.IgnoreProgress)
			migrated <- err
		}()
		s.Must(s.B.Guests.Get(id).Await(t.Context(), (*state.State).IsOwner))
		s.Must(s.B.Do("web", api.Kill))

		began := time.Now()
		err := <-migrated
		took := time.Since(began)
		if took > 5*time.Second {
			t.Errorf("the migration has waited %v for a guest that is meant to stay stopped: %v", took, err)
		}
	})
}
