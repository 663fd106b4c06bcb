package cli

import (
	"strings"
	"testing"
	"text/tabwriter"

	"vmctl/node/api"
)

// TestStatusReportsProblemsOnce checks that status shows each guest problem and each CPU overcommit
// exactly once.
func TestStatusReportsProblemsOnce(t *testing.T) {
	members := []api.Member{{Name: "a", CPUs: 2, NeededCPUs: 6}, {Name: "b", CPUs: 8, NeededCPUs: 6}}
	s := api.Status{
		Summary: "web does not run: no disk", Cluster: &api.Cluster{Self: "a", Members: members},
		Node: api.Node{Alarms: []api.Alarm{{Kind: "guest-failed", VM: "db", Text: "db: no bridge"}}},
		VMs: []api.VM{{Name: "web", Run: true, Reason: "no disk"}, {Name: "db", Run: true, Reason: "no bridge"},
			{Name: "till", Run: true, Reason: "its guard does not answer"}, {Name: "old", Reason: "it was ended"}},
	}
	show := func() string {
		var out strings.Builder
		w := tabwriter.NewWriter(&out, 0, 4, 2, ' ', 0)
		printStatus(w, s)
		if err := w.Flush(); err != nil {
			t.Fatal(err)
		}
		return out.String()
	}
	text := show()
	for phrase, times := range map[string]int{"no disk": 1, "no bridge": 1, "its guard does not answer": 1, "it was ended": 0,
		"if the other node fails, guests with 6 CPUs must share the 2 CPUs of a\n": 1, "CPUs of b": 0} {
		if strings.Count(text, phrase) != times {
			t.Errorf("want %q %d times in:\n%s", phrase, times, text)
		}
	}
	if s.Cluster.Members = members[:1]; strings.Contains(show(), "must share") {
		t.Error("the status warns of failover capacity although there is no other node")
	}
}
