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

func TestPartnerTakesTheBackupWhileItCan(t *testing.T) {
	withTarget(t, func(t *testing.T, s *agenttest.Site) {
		s.Must(s.A.Set("web", "protection: {level: resume}", false))
		time.Sleep(3 * time.Second)
		wantBackupBy := func(node string) {
			work, err := backupsOf(s.A).Run(t.Context(), "web", api.BackupOptions{Place: "nas"}, agenttest.IgnoreProgress)
			s.Must(err)
			if work.Backup.Node != node || !work.Backup.Memory {
				t.Errorf("want a backup with memory by %s, got %+v", node, work.Backup)
			}
		}

		wantBackupBy("b")
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(10 * time.Second)
		wantBackupBy("a")
	})
}

func TestNewKeyReachesAHostThatWasOff(t *testing.T) {
	withTarget(t, func(t *testing.T, s *agenttest.Site) {
		ctx := t.Context()
		_, err := backupsOf(s.A).Run(ctx, "web", api.BackupOptions{Place: "nas"}, agenttest.IgnoreProgress)
		s.Must(err)
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(10 * time.Second)

		options := api.RekeyOptions{Key: "the new key of the backup target"}
		_, err = backupsOf(s.A).Rekey(ctx, "nas", options)
		s.A.WantRefusal(err, api.Conflict, "--force")
		options.Force = true
		_, err = backupsOf(s.A).Rekey(ctx, "nas", options)
		s.Must(err)

		s.Start("b")
		time.Sleep(10 * time.Second)
		s.Inject(agenttest.PowerCut, "a")
		list, err := backupsOf(s.B).List(ctx, "web")
		if err != nil || len(list.Backups) != 1 {
			t.Errorf("b cannot read the target: %+v, %v", list, err)
		}
	})
}
