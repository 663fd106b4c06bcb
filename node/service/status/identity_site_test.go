package status_test

import (
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestEventsFollowARename(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		id := n.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		_, err := n.Client.Rename(t.Context(), "web", "shop")
		n.Must(err)

		for _, name := range []string{"shop", id} {
			var list []api.Event
			n.Must(n.Client.Events(t.Context(), api.EventFilter{VM: name}, func(e api.Event) error {
				list = append(list, e)
				return nil
			}))
			if !slices.ContainsFunc(list, func(e api.Event) bool { return e.Kind == "guest-created" && e.Detail["uuid"] == id }) {
				t.Errorf("the events of %s lack its creation: %+v", name, list)
			}
		}
	})
}

func TestEventsOfANamesakeAreLeftOut(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		eventsOf := func(guest string) (list []api.Event) {
			n.Must(n.Client.Events(t.Context(), api.EventFilter{VM: guest}, func(e api.Event) error {
				list = append(list, e)
				return nil
			}))
			return list
		}

		former := n.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		time.Sleep(time.Minute)
		n.Must(n.Client.Remove(t.Context(), "web", false))
		time.Sleep(time.Minute)
		if len(eventsOf("web")) < 2 {
			t.Errorf("the removed guest has the events %+v", eventsOf("web"))
		}

		created := time.Now()
		n.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		list := eventsOf("web")
		if len(list) == 0 || slices.ContainsFunc(list, func(e api.Event) bool { return e.Time.Before(created) }) {
			t.Errorf("the new guest has the events %+v", list)
		}
		if len(eventsOf(former)) == 0 {
			t.Error("the UUID of the removed guest finds no events")
		}
	})
}

func TestUptimeIsTheGuests(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		wantUptime := func(n *agenttest.Agent, want time.Duration) {
			t.Helper()
			if v := n.Show("web"); v.State != "running" {
				t.Fatalf("the guest is %s on node %s", v.State, n.Node)
			}
			got := time.Since(n.Guests.List()[0].State().Record().BootedAt)
			if got < want || got > want+time.Minute {
				t.Errorf("the uptime on node %s is %v, want %v", n.Node, got, want)
			}
		}

		s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
		time.Sleep(2 * time.Minute)
		_, err := s.A.Client.Migrate(t.Context(), "web", api.MigrationOptions{}, agenttest.IgnoreProgress)
		s.Must(err)
		wantUptime(s.B, 2*time.Minute)

		time.Sleep(10 * time.Second)
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(30 * time.Second)
		wantUptime(s.A, 2*time.Minute)

		s.Must(s.A.Do("web", api.Kill))
		s.Must(s.A.Do("web", api.Start))
		wantUptime(s.A, 0)
	})
}
