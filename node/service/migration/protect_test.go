package migration_test

import (
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestGuestThatAMigrationProtectsArrivesDurable(t *testing.T) {
	for _, level := range []string{specs.ProtectNone, specs.ProtectRestart} {
		t.Run(level, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				id := s.A.MustRun(agenttest.Spec("web", level))

				_, err := s.A.Client.Migrate(t.Context(), "web", api.MigrationOptions{To: "b", Protect: true}, agenttest.IgnoreProgress)
				s.Must(err)

				arrived := s.B.Guests.Get(id).State()
				if !arrived.IsDurable() {
					t.Errorf("a failover would lose the commits of a guest with %+v", arrived.Record().OwnProtection())
				}
			})
		})
	}
}
