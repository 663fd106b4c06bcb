package cli

import (
	"strings"
	"testing"
	"text/tabwriter"

	"vmctl/node/api"
)

// TestStatusShowsPromotionAdvice checks that status shows the promote command, when to use it, and
// what it costs.
func TestStatusShowsPromotionAdvice(t *testing.T) {
	promotion := &api.ManualFailoverAdvice{Command: "vmctl ha promote till --confirm-peer-off", PeerOff: "node-a", Cost: "till boots"}
	var out strings.Builder
	w := tabwriter.NewWriter(&out, 0, 4, 2, ' ', 0)
	printStatus(w, api.Status{VMs: []api.VM{{Name: "till", Promote: promotion}, {Name: "web"}}})
	if err := w.Flush(); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"Is host node-a switched off?", "\n    " + promotion.Command + "\n", "till boots."} {
		if strings.Count(out.String(), want) != 1 {
			t.Errorf("want %q exactly once in:\n%s", want, out.String())
		}
	}
	if strings.Contains(out.String(), "cable") {
		t.Errorf("the status blames this host's network:\n%s", out.String())
	}
	out.Reset()
	promotion.CutOff = "node-b hears nobody"
	printStatus(w, api.Status{VMs: []api.VM{{Name: "till", Promote: promotion}}})
	if err := w.Flush(); err != nil || !strings.Contains(out.String(), "node-b hears nobody. Check its cable") ||
		strings.Index(out.String(), "cable") > strings.Index(out.String(), "Is host node-a switched off?") {
		t.Errorf("the status does not first advise checking the isolated host's network: %v\n%s", err, out.String())
	}
	out.Reset()
	printStatus(w, api.Status{VMs: []api.VM{{Name: "web"}}})
	if err := w.Flush(); err != nil || strings.Contains(out.String(), "switched off") {
		t.Errorf("the status gives promotion advice although none is needed: %v\n%s", err, out.String())
	}
}
