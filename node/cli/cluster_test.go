package cli

import (
	"cmp"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
)

// TestClusterTableShowsTiebreaker checks that the fence and bias modes are not reported as having
// no tiebreaker.
func TestClusterTableShowsTiebreaker(t *testing.T) {
	for _, test := range []struct {
		cluster api.Cluster
		say     string
	}{
		{api.Cluster{Mode: "none"}, "no witness: when a node dies, an alarm is raised"},
		{api.Cluster{Mode: "bias", Bias: "a"}, "bias: only a takes guests over automatically"},
		{api.Cluster{Mode: "fence", FenceDelaySeconds: 5},
			"fence: a node powers off its unreachable partner, then takes over its guests (the owner may fence 5 s earlier)"},
		{api.Cluster{Mode: "witness", Witness: &api.Witness{Name: "w", Addr: "10.0.0.3:7441"}}, "10.0.0.3:7441"},
		{api.Cluster{Mode: "witness"}, "witness: this node does not know the witness yet"},
	} {
		var text strings.Builder
		w := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
		printClusterTable(w, test.cluster)
		if err := w.Flush(); err != nil {
			t.Fatal(err)
		}
		if got := text.String(); !strings.Contains(got, test.say) || test.cluster.Mode != "none" && strings.Contains(got, "no witness") {
			t.Errorf("%+v:\n%s", test.cluster, got)
		}
	}
}

// TestTimingText checks that the text explains why failover is still slow just after the lease was
// shortened.
func TestTimingText(t *testing.T) {
	for failoverSeconds, want := range map[float64]string{
		0.905: "a lease lasts 0.5 s; guests fail over when their node is unreachable for 0.9 s",
		30.5: "a lease lasts 0.5 s; guests fail over when their node is unreachable for 30.5 s, " +
			"and sooner once the earlier, longer leases have expired, in at most 31 s",
	} {
		if got := timingText(api.Cluster{LeaseSeconds: 0.5, TakeoverSeconds: failoverSeconds}); got != want {
			t.Error(got)
		}
	}
	for _, length := range []time.Duration{ha.MinLease, ha.DefaultLeaseTiming().Lease, ha.MaxLease} {
		timing := ha.DefaultLeaseTiming()
		timing.Lease = length
		got := timingText(api.Cluster{LeaseSeconds: length.Seconds(), TakeoverSeconds: timing.LeaseExpiryWait().Seconds()})
		if strings.Contains(got, "sooner") {
			t.Error(got)
		}
	}
}

// TestThreeNodesAreNotToldOfAPair checks the messages that depend on the number of nodes.
func TestThreeNodesAreNotToldOfAPair(t *testing.T) {
	const pair, three = `{"name":"a","cpus":1,"needed_cpus":2},{"name":"b"}`, `{"name":"a","cpus":1,"needed_cpus":2},{"name":"b"},{"name":"c"}`
	for _, test := range []struct{ members, command, want string }{
		{pair, "cluster status", "cluster shop, mode witness\n"},
		{three, "cluster status", "cluster shop, 3 nodes\n"},
		{pair, "witness remove", "witness removed; if a node fails, fail its guests over with `vmctl ha promote`\n"},
		{three, "witness remove", "witness removed; the nodes are each other's witnesses, so guests still fail over\n"},
		{pair, "node shutdown", "db  continues on b\n"},
		{three, "node shutdown", "db  continues on another node\n"},
		{three, "node maintenance on", "db  continues on c\n"},
		{pair, "status", "if b fails, "},
		{three, "status", "if another node fails, "},
	} {
		serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			cluster := `{"name":"shop","mode":"witness","self":"a","members":[` + test.members + `]}`
			answers := map[string]string{"/v1/cluster": cluster, "/v1/status": `{"cluster":` + cluster + `}`, "/v1/vms": `[{"name":"db","owner":"c"}]`}
			fmt.Fprintln(w, cmp.Or(answers[r.URL.Path], `{"node":"a","on":true,"moved":["db"]}`))
		}), nil)
		if code, stdout, stderr := run("", splitArgs(test.command)...); code != 0 || !strings.Contains(stdout, test.want) {
			t.Errorf("%s with the members %s: exit code %d, want %q in:\n%s%s", test.command, test.members, code, test.want, stdout, stderr)
		}
	}
}
