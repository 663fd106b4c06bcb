package guests_test

import (
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

func TestCrashedGuestIsRolledBackOnce(t *testing.T) {
	for policy, host := range map[string]string{specs.OnCrashResumeCheckpoint: "b", specs.OnCrashRestoreSnapshot: "a"} {
		t.Run(policy, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				spec := agenttest.Spec("web", specs.ProtectResume)
				spec.Restart.OnCrash = policy
				id := s.A.MustRun(spec)
				_, err := s.A.Client.TakeSnapshot(t.Context(), "web", api.SnapshotOptions{Name: "good"}, agenttest.IgnoreProgress)
				s.Must(err)
				time.Sleep(3 * time.Second)

				s.A.QEMU.Crash(id)
				time.Sleep(10 * time.Second)
				s.WantExecution(id, vmtest.Execution{Host: host, Boot: 1})

				s.Agent(host).QEMU.Crash(id) // the restored state may be the cause
				time.Sleep(10 * time.Second)
				s.WantExecution(id, vmtest.Execution{Host: host, Boot: 2})
			})
		})
	}
}
