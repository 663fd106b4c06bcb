package guests_test

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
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

func TestGuestThatCrashesSoonAfterAMigrationResumes(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectResume)
		spec.Restart.OnCrash = specs.OnCrashResumeCheckpoint
		id := s.A.MustRun(spec)
		time.Sleep(settleTime)
		clitest.MustRun(s.A, "vmctl migrate web")
		time.Sleep(3 * time.Second)

		s.B.QEMU.Crash(id)
		time.Sleep(3 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 1})

		s.A.QEMU.Crash(id) // the checkpoint may be the cause
		time.Sleep(10 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "a", Boot: 2})
	})
}

func TestGuestThatCrashesOnArrivalWithoutAPartnerBoots(t *testing.T) {
	for name, move := range map[string]func(*agenttest.Site){
		"migration": func(s *agenttest.Site) {
			clitest.MustRun(s.A, "vmctl migrate web")
			s.Inject(agenttest.PowerCut, "a")
		},
		"failover": func(s *agenttest.Site) {
			s.Inject(agenttest.PowerCut, "a")
			time.Sleep(5 * time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				spec := agenttest.Spec("web", specs.ProtectResume)
				spec.Restart.OnCrash = specs.OnCrashResumeCheckpoint
				id := s.A.MustRun(spec)
				time.Sleep(settleTime)
				move(s)
				s.WantExecution(id, vmtest.Execution{Host: "b", Boot: 1})

				s.B.QEMU.Crash(id)
				time.Sleep(time.Minute)
				s.WantExecution(id, vmtest.Execution{Host: "b", Boot: 2})
			})
		})
	}
}

func TestLevelWithoutCheckpointsEndsResumingAfterACrash(t *testing.T) {
	for _, flags := range []string{"--protection none", "--protection restart", "--protection restart --memory 96M --pending"} {
		t.Run(flags, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				spec := agenttest.Spec("web", specs.ProtectResume)
				spec.Restart.OnCrash = specs.OnCrashResumeCheckpoint
				id := s.A.MustRun(spec)

				refused := clitest.Run(s.A, "vmctl vm set web --on-crash resume "+flags)
				if refused.Err() == nil || !strings.Contains(refused.Output(), "--on-crash restart") {
					t.Errorf("a contradiction gives %q", refused.Output())
				}

				preview, err := s.A.Creator.Preview(t.Context(), "web", []byte("protection: {level: none}"))
				if err != nil || preview.Spec.Restart.OnCrash != specs.OnCrashReboot {
					t.Errorf("the preview has %+v, %v", preview.Spec.Restart, err)
				}

				said := clitest.MustRun(s.A, "vmctl vm set web "+flags)
				onCrash := s.A.Guests.Get(id).Spec().Restart.OnCrash
				if onCrash != specs.OnCrashReboot || !strings.Contains(said, "web has --on-crash restart now") {
					t.Errorf("on_crash is %q after %q", onCrash, said)
				}
			})
		})
	}
}

// TestFailedResumeRestoresNoSnapshot keeps the disks of a guest that may only have been unable to run on its new host.
func TestFailedResumeRestoresNoSnapshot(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		spec := agenttest.Spec("web", specs.ProtectResume)
		spec.Restart.OnCrash = specs.OnCrashRestoreSnapshot
		id := s.A.MustRun(spec)
		_, err := s.A.Client.TakeSnapshot(t.Context(), "web", api.SnapshotOptions{Name: "good"}, agenttest.IgnoreProgress)
		s.Must(err)
		time.Sleep(settleTime)
		clitest.MustRun(s.A, "vmctl migrate web")
		time.Sleep(3 * time.Second)

		s.B.QEMU.Crash(id)
		time.Sleep(10 * time.Second)
		s.WantExecution(id, vmtest.Execution{Host: "b", Boot: 2})
	})
}
