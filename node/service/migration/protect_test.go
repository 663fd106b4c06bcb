package migration_test

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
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

func TestMigrationWarnsIfTheProtectedGuestCannotBeDurable(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		clitest.MustRun(s.A, "vmctl device add scale --on a=serial:/dev/null --on b=serial:/dev/null --force")
		spec := agenttest.Spec("till", specs.ProtectRestart)
		spec.Devices = []specs.Device{{Name: "scale", Type: specs.SerialDevice}}
		id := s.A.MustCreate(spec)

		result, err := s.A.Client.Migrate(t.Context(), "till", api.MigrationOptions{To: "b", Protect: true}, agenttest.IgnoreProgress)
		s.Must(err)

		warnings := strings.Join(result.Warnings, "\n")
		if strings.Count(warnings, "till has --durable=false, because output to the serial device scale") != 1 {
			t.Errorf("the warnings are %q", warnings)
		}

		time.Sleep(time.Minute) // the destination finalizes the migration afterwards
		protection := s.B.Guests.Get(id).Spec().Protection
		if protection.Level != specs.ProtectResume || !protection.DeclinesDurable() {
			t.Errorf("the guest has arrived with %v", protection)
		}
	})
}
