package status

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/ha/forecast"
	"vmctl/node/api"
	"vmctl/node/service/topology"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// TestSummaryOfViews checks that the owner's description of a guest leads to the right verdict and reason.
func TestSummaryOfViews(t *testing.T) {
	stop := func(v *api.VM) { v.Run, v.State, v.PID, v.Replica = false, "stopped", 0, nil }
	outdate := func(v *api.VM) { v.Replica.State, v.Redundancy.ReplicaCurrent = "outdated", false }
	for want, change := range map[string]func(*api.Cluster, *api.VM){
		"+1 of 1 protected guests will fail over":    func(*api.Cluster, *api.VM) {},
		"+1 of 1 protected guests will":              func(_ *api.Cluster, v *api.VM) { v.Protection.Level, v.Replica.Trial = "restart", nil },
		"+1 of 1 protected guests":                   func(_ *api.Cluster, v *api.VM) { v.Redundancy = nil },
		"+1 stopped guest can be started":            func(_ *api.Cluster, v *api.VM) { stop(v) },
		"web is stopped, and has no current replica": func(_ *api.Cluster, v *api.VM) { outdate(v); stop(v) },
		"web would not work on b: no bridge":         func(_ *api.Cluster, v *api.VM) { stop(v); v.Redundancy.Lacks = "no bridge" },
		"web would not work on b: no port":           func(_ *api.Cluster, v *api.VM) { v.Replica.Lacks = "no port" },
		"its replica on b is not complete: full":     func(_ *api.Cluster, v *api.VM) { outdate(v); v.Replica.Reason = "full" },
		"because b does not answer":                  func(_ *api.Cluster, v *api.VM) { outdate(v); v.Redundancy.PartnerReachable = false },
		"because b was shut down": func(c *api.Cluster, v *api.VM) {
			outdate(v)
			v.Redundancy.PartnerReachable, c.Members[1].State = false, api.MemberDown
		},
		"b was shut down on purpose":    func(c *api.Cluster, _ *api.VM) { c.Members[1].State = api.MemberDown },
		"the witness w does not answer": func(_ *api.Cluster, v *api.VM) { v.Redundancy.ThirdVoteReachable = false },
		"because the witness w":         func(c *api.Cluster, v *api.VM) { v.Redundancy, c.Witness.Reachable = nil, false },
		"the witness w runs on a too": func(c *api.Cluster, _ *api.VM) {
			c.Witness.Addr, c.Members[0].Addr = "10.0.0.1:7441", "10.0.0.1:7440"
		},
		"web would freeze without b": func(c *api.Cluster, v *api.VM) {
			c.Witness.Addr, c.Members[1].Addr, v.Lease = "10.0.0.2:7441", "10.0.0.2:7440", &api.Lease{Required: true}
		},
		"its partner cannot load its state: vring.num": func(_ *api.Cluster, v *api.VM) {
			v.Replica.Trial = &api.QEMUCompatCheck{State: api.TrialRefused, Reason: "vring.num"}
		},
		"not known yet":                      func(_ *api.Cluster, v *api.VM) { v.Replica.Trial = nil },
		"until its memory is copied to b":    func(_ *api.Cluster, v *api.VM) { v.Replica.State, v.Replica.Bootable = "resync", true },
		"its network output is not buffered": func(_ *api.Cluster, v *api.VM) { v.Protection.Level = specs.ProtectFT },
		"`vmctl vm set web --degraded run`": func(_ *api.Cluster, v *api.VM) {
			outdate(v)
			v.Protection.Level, v.Protection.Degraded = specs.ProtectFT, specs.DegradedBlockOutput
		},
		"web will be protected when its disks are restored (42 % done)": func(_ *api.Cluster, v *api.VM) {
			v.Protection.Level, v.Filling = specs.ProtectNone, &api.InstantRestoreProgress{Progress: 0.42, Protection: "resume"}
		},
		"web has yet to regain the protection of its backup": func(_ *api.Cluster, v *api.VM) {
			v.Protection.Level, v.Protection.Pending = specs.ProtectNone, specs.ProtectResume
		},
		"could lose commits":         func(_ *api.Cluster, v *api.VM) { v.Protection.Durable, v.Protection.Now = true, specs.ProtectResume },
		"web would lose 42s of work": func(_ *api.Cluster, v *api.VM) { v.RPOSeconds = new(42.2) },
		"+1 of 1 protected":          func(_ *api.Cluster, v *api.VM) { v.RPOSeconds = new(3.0) },
		"no guest has protection":    func(_ *api.Cluster, v *api.VM) { v.Protection.Configured = specs.ProtectNone },
		"`vmctl vm kill web`": func(_ *api.Cluster, v *api.VM) {
			outdate(v)
			v.State, v.Reason = api.StateUnknown, vm.UnresponsiveQEMUMessage("web")
		},
		"web is frozen, because it must":          func(_ *api.Cluster, v *api.VM) { v.State, v.Reason = api.StateFrozen, "it must" },
		"web does not run: its lease ended":       func(_ *api.Cluster, v *api.VM) { stop(v); v.Run, v.Reason = true, "its lease ended" },
		"because its owner a does not answer":     func(_ *api.Cluster, v *api.VM) { v.Node, v.Redundancy = "b", nil },
		"b, which has too little memory":          func(c *api.Cluster, _ *api.VM) { c.Members[1].MemoryBytes = 1 << 30 },
		"a failure of its storage: on one server": func(_ *api.Cluster, v *api.VM) { v.Disks = []api.DiskFile{{Warning: "on one server"}} },
	} {
		cluster := &api.Cluster{
			Mode: "witness", Witness: &api.Witness{Name: "w", Reachable: true}, Members: []api.Member{{Name: "a", Reachable: true}, {Name: "b", Reachable: true}},
		}
		v := api.VM{
			Name: "web", Run: true, State: "running", PID: 1, Owner: "a", Node: "a", Protection: api.Protection{Level: specs.ProtectResume},
			Replica: &api.Replica{Node: "b", State: "synced", Trial: &api.QEMUCompatCheck{State: api.TrialLoads}},
			Redundancy: &api.Redundancy{
				Partner: "b", PartnerReachable: true, ThirdVote: "w", ThirdVoteReachable: true, TiebreakerInForce: true, ReplicaCurrent: true,
			},
		}
		change(cluster, &v)
		site := siteOf(cluster)
		site.Guests = []forecast.Guest{guestFacts(cluster, v, specs.Spec{Memory: specs.GiB, Disks: make([]specs.Disk, 1)}, "b")}
		text, isProtected := strings.CutPrefix(want, "+")
		if verdict := site.Judge(); verdict.Protected != isProtected || !strings.Contains(fmt.Sprint(verdict.Summary, verdict.Risks), text) {
			t.Errorf("%t, %q; want %q", verdict.Protected, verdict.Summary, want)
		}
	}
}

func TestPromoteCommand(t *testing.T) {
	const promote = "vmctl ha promote web --confirm-peer-off"
	embedded, external := &api.EtcdStatus{Members: []string{"a", "b", "c"}}, &api.EtcdStatus{URLs: []string{"https://etcd:2379"}}
	for _, c := range []struct {
		plan topology.PromotionPlan
		etcd *api.EtcdStatus
		want string
	}{
		{topology.PromotionPlan{}, nil, promote},
		{topology.PromotionPlan{Off: []string{"a", "d"}, HasEtcd: true}, embedded, promote + " --confirm-off d"},
		{topology.PromotionPlan{Off: []string{"a", "c"}, RemovesHosts: true}, embedded, promote + " --confirm-off c --remove-off-hosts"},
		{topology.PromotionPlan{Off: []string{"a"}, RemovesHosts: true, HasEtcd: true}, external, promote + " --remove-off-hosts"},
		{topology.PromotionPlan{Off: []string{"a"}, RemovesHosts: true}, external, "vmctl cluster rebuild --confirm-off a && " + promote + " --remove-off-hosts"},
	} {
		if got := promoteCommand(c.plan, c.etcd, "web", "a").Command; got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}

func TestSummaryNamesWhatThePartnerLacks(t *testing.T) {
	const lacks = "nic 0: the guest would be unreachable there, because the firewall of that host drops traffic across the bridge br0"
	cluster := &api.Cluster{
		Mode:    "witness",
		Witness: &api.Witness{Name: "w", Reachable: true},
		Members: []api.Member{{Name: "a", Reachable: true}, {Name: "b", Reachable: true}},
	}
	view := api.VM{
		Name: "web", Run: true, State: "running", PID: 1, Owner: "a", Node: "a",
		Protection: api.Protection{Level: specs.ProtectRestart},
		Replica:    &api.Replica{Node: "b", State: "synced", Lacks: lacks},
	}
	site := siteOf(cluster)
	site.Guests = []forecast.Guest{guestFacts(cluster, view, specs.Spec{Memory: specs.GiB}, "b")}

	summary := site.Judge().Summary
	if !strings.Contains(summary, lacks) {
		t.Errorf("the summary is %q", summary)
	}
}
