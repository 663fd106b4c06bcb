package migration

import (
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestMigrationWarnsOfALostLock(t *testing.T) {
	for _, isOlder := range []bool{false, true} {
		agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
			spec := agenttest.Spec("web", specs.ProtectRestart)
			spec.Locked = true
			n.MustCreate(spec)

			info := n.PeerInfo()
			info.SpecFields = slices.DeleteFunc(slices.Clone(info.SpecFields), func(field string) bool { return isOlder && field == specs.FieldLocked })
			n.SetPeerInfo(info)
			n.Site.Inject(agenttest.AgentKill, "b")

			m := NewMigrator(n.Base, n.Core, nil, n.Capacity, n.Storage, nil, n.Topology, nil)
			for _, dryRun := range []bool{true, false} {
				// The migration ends at its first check, which this partner does not answer.
				result, err := m.Migrate(t.Context(), "web", api.MigrationOptions{DryRun: dryRun}, func(api.Migration) {})
				n.WantRefusal(err, api.Unreachable, "does not answer")

				warns := strings.Contains(strings.Join(result.Warnings, " "), "loses its lock")
				isLogged := len(n.Logged("lock-unsupported")) > 0
				if warns != isOlder || isLogged != (isOlder && !dryRun) {
					t.Errorf("older %t, dry run %t: the warnings are %q, logged: %t", isOlder, dryRun, result.Warnings, isLogged)
				}
			}
		})
	}
}
