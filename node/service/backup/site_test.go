package backup_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// withTarget runs test with a pair whose guest web runs on a, and with the target nas, which both hosts reach.
func withTarget(t *testing.T, test func(*testing.T, *agenttest.Site)) {
	dir := t.TempDir()
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
		_, err := backupsOf(s.A).AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir})
		s.Must(err)
		test(t, s)
	})
}

func backupsOf(n *agenttest.Agent) api.BackupClient { return api.BackupClient{Client: n.Client} }

func TestScheduleFollowsAFailover(t *testing.T) {
	withTarget(t, func(t *testing.T, s *agenttest.Site) {
		_, err := backupsOf(s.A).Plan(t.Context(), "nas", api.BackupPlan{VM: "web", Schedule: "*:0/5", NoMemory: true})
		s.Must(err)
		time.Sleep(5 * time.Second)

		s.Inject(agenttest.PowerCut, "a")
		before, err := backupsOf(s.B).List(t.Context(), "web")
		s.Must(err)
		time.Sleep(6 * time.Minute)
		after, err := backupsOf(s.B).List(t.Context(), "web")
		s.Must(err)
		if len(after.Backups) <= len(before.Backups) {
			t.Errorf("the new owner has made no backup: %+v", after)
		}
	})
}

func TestGuestThatDoesNotBootFailsItsRestoreTest(t *testing.T) {
	withTarget(t, func(t *testing.T, s *agenttest.Site) {
		_, err := backupsOf(s.A).Run(t.Context(), "web", api.BackupOptions{Place: "nas"}, agenttest.IgnoreProgress)
		s.Must(err)

		work, err := backupsOf(s.A).Test(t.Context(), "web", api.BackupTestOptions{Console: "ready", TimeoutSeconds: 5}, agenttest.IgnoreProgress)
		s.Must(err)
		if work.Trial == nil || work.Trial.Failed == "" {
			t.Errorf("the test has passed without any output: %+v", work.Trial)
		}
		if len(s.A.Guests.List()) != 1 || s.A.QEMU.Running() != 1 {
			t.Error("the test guest remains")
		}
	})
}
