package membership_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/protocol"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

// A host that took its refusal for a failure would take the other's guest over, or lose its own.
func TestHostThatIsTooOldIsRefusedAndLosesNothing(t *testing.T) {
	const step = "node b runs vmctl 0.4.0 or older, and is refused: install the package of 0.5.0 there"
	for name, change := range map[string]func(*agenttest.Site){
		"with a witness": func(*agenttest.Site) {},
		"without it":     func(s *agenttest.Site) { s.Inject(agenttest.PowerCut, "w") },
		"with a preferred node": func(s *agenttest.Site) {
			_, err := s.A.Client.SetMode(s.T.Context(), api.ModeChange{Mode: string(ha.ModePreferredNode), Bias: "b"})
			s.Must(err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				ours := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
				theirs := s.B.MustRun(agenttest.Spec("db", specs.ProtectResume))
				change(s)
				time.Sleep(10 * time.Second)
				wantGuestsUnmoved := func() {
					t.Helper()
					s.WantExecution(ours, vmtest.Execution{Host: "a", Boot: 1})
					s.WantExecution(theirs, vmtest.Execution{Host: "b", Boot: 1})
				}

				// Release 0.4.0 states no protocol, and does not know locks.
				current := s.A.Peers.Info("b")
				old := current
				old.Protocol = protocol.Unknown
				old.SpecFields = slices.DeleteFunc(slices.Clone(old.SpecFields), func(field string) bool { return field == "locked" })
				s.B.PretendInfo(old)
				s.A.Restart()
				time.Sleep(time.Minute)

				wantGuestsUnmoved()
				for owner, id := range map[*agenttest.Agent]string{s.A: ours, s.B: theirs} {
					if !owner.Guests.Get(id).State().IsReplicaOutdatedConfirmed() {
						t.Errorf("the guest of %s could fail over", owner.Node)
					}
				}
				alarms := strings.Join(s.A.Logged("host-refused"), " ")
				if !strings.Contains(alarms, step) {
					t.Errorf("the alarm says %q", alarms)
				}
				_, err := s.A.Client.StartUpgrade(t.Context(), api.UpgradeOptions{To: "1.0.1"}, nil)
				s.A.WantRefusal(err, api.Conflict, step)

				old.SpecFields = current.SpecFields // as 0.5.0
				s.B.PretendInfo(old)
				time.Sleep(time.Minute)

				wantGuestsUnmoved()
				if slices.Contains(s.A.ActiveAlarmKinds(), "host-refused") || s.A.Guests.Get(ours).State().IsReplicaOutdatedConfirmed() {
					t.Errorf("the upgraded host is still refused: %q", s.A.ActiveAlarmKinds())
				}
			})
		})
	}
}

func TestRemovedHostNeedsNoUpgrade(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		old := s.A.Peers.Info("b")
		old.Protocol = protocol.Oldest - 1
		s.B.PretendInfo(old)
		time.Sleep(time.Minute)
		if !slices.Contains(s.A.ActiveAlarmKinds(), "host-refused") {
			t.Fatalf("the alarms are %q", s.A.ActiveAlarmKinds())
		}

		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(time.Minute)
		s.Must(errorOf(s.A.Client.RemoveNode(t.Context(), "b", true)))
		time.Sleep(time.Minute)
		if slices.Contains(s.A.ActiveAlarmKinds(), "host-refused") {
			t.Errorf("the alarm remains: %q", s.A.Logged("host-refused"))
		}
	})
}
