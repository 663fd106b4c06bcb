package snapshots_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/pool"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots"
	"vmctl/vm/specs"
)

func TestReturningGuestIsJudgedByItsNewPool(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		plain := t.TempDir()
		s.A.SetEncrypted("/")
		s.A.SetUnencrypted(plain)
		clitest.MustRun(s.A, "vmctl pool add plain dir:"+plain+" --force")
		spec := agenttest.Spec("db", specs.ProtectNone)
		spec.Disks = []specs.Disk{{Name: "root", Size: specs.MiB, Format: specs.FormatRaw, Pool: specs.LocalPool}}
		former := s.A.Guests.Get(s.A.MustCreate(spec))
		time.Sleep(time.Minute)

		arrival := snapshots.Arrival{Replaces: former}
		arrival.VM, arrival.Spec = former.ID, former.Spec()
		arrival.Spec.Disks = []specs.Disk{{Name: "root", Size: specs.MiB, Pool: "plain"}}
		fit := snapshots.NewFitChecker(s.A.Base, s.A.Guests.Pools(), nil, nil)
		s.A.WantRefusal(fit.CheckEncryption(t.Context(), "take over", arrival), api.Unsafe, "disk root")

		arrival.Spec.Protection.AllowUnencrypted = true // as set at the other site
		s.Must(fit.CheckEncryption(t.Context(), "take over", arrival))
	})
}

func TestEncryptionIsJudgedBeforeThePoolsWereFirstChecked(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.SetEncrypted("/")
		pools, err := pool.Open(n.DB, n.Node, n.StateDir, func(string) {})
		n.Must(err)
		pools.IsEncryptedAt = n.Guests.Pools().IsEncryptedAt

		var arrival snapshots.Arrival
		arrival.Encrypted = []string{pool.BootFiles}
		n.Must(snapshots.NewFitChecker(n.Base, pools, nil, nil).CheckEncryption(t.Context(), "restore", arrival))
	})
}
