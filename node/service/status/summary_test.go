package status

import (
	"strings"
	"testing"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// TestSummaryIncludesReason checks that the summary explains why a guest is not protected.
func TestSummaryIncludesReason(t *testing.T) {
	why := &api.Replica{State: "outdated", Reason: "too little memory for checkpoints"}
	s := api.Status{
		VMs:     []api.VM{{Name: "web", Run: true, Protection: api.Protection{Level: "resume"}, Replica: why}},
		Cluster: &api.Cluster{Members: make([]api.Member, 2)},
	}
	const head = "0 of 1 protected guests have their full protection; web is not protected, because its replica is not complete"
	for _, want := range []string{head + ": too little memory for checkpoints", head} {
		if protected, text := protectionSummary(s); protected || text != want {
			t.Errorf("%t, %s; want %s", protected, text, want)
		}
		why.Reason = ""
	}
}

// TestSummaryMissingPrerequisite checks that the summary names what the peer lacks to run a guest.
func TestSummaryMissingPrerequisite(t *testing.T) {
	s := api.Status{
		VMs: []api.VM{{
			Name: "web", Run: true, Protection: api.Protection{Level: "restart"},
			Replica: &api.Replica{Node: "b", State: "synced", Lacks: "nic 0: no such bridge: br0"},
		}},
		Cluster: &api.Cluster{Mode: "witness", Members: make([]api.Member, 2)},
	}
	if protected, text := protectionSummary(s); protected || !strings.Contains(text, "web would not work on b: nic 0: no such bridge: br0") {
		t.Errorf("%t, %s", protected, text)
	}
}

// TestSummaryHungGuest checks that the summary says what to do about an unresponsive QEMU.
func TestSummaryHungGuest(t *testing.T) {
	hung := api.VM{
		Name: "web", Run: true, Node: "a", Owner: "a", State: api.StateUnknown, Reason: vm.UnresponsiveQEMUMessage("web"),
		Protection: api.Protection{Level: "restart"}, Replica: &api.Replica{State: "connecting"},
	}
	s := api.Status{VMs: []api.VM{hung}, Cluster: &api.Cluster{Mode: "witness", Members: make([]api.Member, 2)}}
	protected, text := protectionSummary(s)
	if protected || !strings.Contains(text, "web cannot be judged: its QEMU does not answer") || !strings.Contains(text, "`vmctl vm kill web`") {
		t.Errorf("%t, %s", protected, text)
	}
}

// TestSummaryInstantRestore checks that a guest whose disks are still streaming from a backup
// counts as not yet protected, rather than as unprotected by choice.
func TestSummaryInstantRestore(t *testing.T) {
	level := api.Protection{Level: "restart"}
	s := api.Status{VMs: []api.VM{
		{Name: "web", Run: true, Protection: level, Replica: &api.Replica{State: "synced"}},
		{Name: "db", Run: true, Protection: api.Protection{Level: "none"}, Filling: &api.InstantRestoreProgress{Progress: 0.42, Protection: "resume"}},
	}, Cluster: &api.Cluster{Mode: "witness", Members: make([]api.Member, 2)}}
	protected, text := protectionSummary(s)
	if protected || text != "1 of 2 protected guests have their full protection; db will be protected when its disks are restored (42 % done)" {
		t.Errorf("%t, %s", protected, text)
	}
	s.VMs[1].Filling.Protection = ""
	if protected, text := protectionSummary(s); !protected {
		t.Errorf("a restoring guest with no protection requested counts as unprotected: %s", text)
	}
}

// TestSummaryPlural checks the singular and plural forms of the summary.
func TestSummaryPlural(t *testing.T) {
	one := api.VM{Name: "web", Run: true, Protection: api.Protection{Level: "restart"}, Replica: &api.Replica{State: "synced"}}
	s := api.Status{VMs: []api.VM{one}, Cluster: &api.Cluster{Mode: string(ha.ModeNone), Members: make([]api.Member, 2)}}
	protected, text := protectionSummary(s)
	if protected || text != "1 guest is replicated, but without a witness, fencing or bias there is no automatic failover" {
		t.Errorf("%t, %s", protected, text)
	}
	s.VMs, s.Cluster.Mode, s.Cluster.Witness = append(s.VMs, one), "witness", &api.Witness{}
	protected, text = protectionSummary(s)
	if protected || text != "2 guests are replicated, but there is no automatic failover while the witness cannot be reached" {
		t.Errorf("%t, %s", protected, text)
	}
}

// TestSummaryCompatibilityCheck checks that a guest at level resume counts as protected only if the
// peer can load its state.
func TestSummaryCompatibilityCheck(t *testing.T) {
	for name, test := range map[string]struct {
		level     string
		trial     *api.QEMUCompatCheck
		protected bool
		wantText  string
	}{
		"loads": {specs.ProtectResume, &api.QEMUCompatCheck{State: api.TrialLoads}, true, "1 of 1"},
		"refused": {
			specs.ProtectResume, &api.QEMUCompatCheck{State: api.TrialRefused, Reason: "vring.num"}, false, "its partner cannot load its state: vring.num",
		},
		"unknown":          {specs.ProtectResume, &api.QEMUCompatCheck{State: api.TrialUnknown}, false, "not known yet"},
		"not said":         {specs.ProtectResume, nil, false, "not known yet"},
		"restart needs no": {specs.ProtectRestart, nil, true, "1 of 1"},
	} {
		s := api.Status{
			Cluster: &api.Cluster{Mode: "witness", Members: []api.Member{{Name: "a"}, {Name: "b"}}},
			VMs: []api.VM{{
				Name: "till", Run: true, Protection: api.Protection{Level: test.level},
				Replica: &api.Replica{State: "synced", Trial: test.trial},
			}},
		}
		if protected, text := protectionSummary(s); protected != test.protected || !strings.Contains(text, test.wantText) {
			t.Errorf("%s: %t, %q", name, protected, text)
		}
	}
}

// TestSummaryGuestNotRunning checks that a frozen, stopped or unreachable guest is reported first,
// with the reason.
func TestSummaryGuestNotRunning(t *testing.T) {
	web := api.VM{
		Name: "web", Run: true, State: api.StateFrozen, Reason: "its lease has ended", Owner: "a", Node: "a",
		Protection: api.Protection{Level: specs.ProtectRestart}, Replica: &api.Replica{State: "synced"},
	}
	db := web
	db.Name = "db"
	want := func(text string, vms ...api.VM) {
		t.Helper()
		s := api.Status{VMs: vms, Cluster: &api.Cluster{Mode: "witness", Witness: &api.Witness{}, Members: make([]api.Member, 2)}}
		if protected, got := protectionSummary(s); protected || got != text {
			t.Errorf("%t, %s; want %s", protected, got, text)
		}
	}
	want("web is frozen, because its lease has ended", web)
	want("2 guests are frozen, such as web, because its lease has ended", web, db)
	web.State, web.Owner, web.Replica = api.StateUnknown, "b", &api.Replica{State: "standby"}
	want("0 of 1 protected guests have their full protection; web cannot be judged, because its owner b does not answer", web)
	web.State, web.Owner, web.Replica, web.Reason = "stopped", "a", nil, "its lease ended"
	want("0 of 1 protected guests have their full protection; web does not run: its lease ended", web)
}

// TestSummaryPeerShuttingDown checks that a peer that is shutting down is no failover target,
// although its replicas stay in sync until the end.
func TestSummaryPeerShuttingDown(t *testing.T) {
	web := api.VM{Name: "web", Run: true, Owner: "a", Protection: api.Protection{Level: "restart"}, Replica: &api.Replica{State: "synced"}}
	s := api.Status{VMs: []api.VM{web}, Cluster: &api.Cluster{Mode: "witness", Members: []api.Member{{Name: "a"}, {Name: "b", State: api.MemberDown}}}}
	if protected, text := protectionSummary(s); protected || text != "1 guest is replicated, but b was shut down on purpose, and cannot take over" {
		t.Errorf("%t, %s", protected, text)
	}
	s.VMs[0].Owner = "b" // a guest on b, the node that shuts down, can still fail over to a
	if protected, text := protectionSummary(s); !protected {
		t.Error(text)
	}
}

// TestSummaryNamesTheHost checks that a problem with a replica is attributed to the peer, and that
// an unreachable peer is reported as such.
func TestSummaryNamesTheHost(t *testing.T) {
	full := &api.Replica{Node: "b", State: "outdated", Reason: "write /var/lib/vmctl: no space left on device"}
	for want, peer := range map[string]api.Member{
		"because its replica on b is not complete: write /var/lib": {Name: "b", Reachable: true},
		"because b does not answer":                                {Name: "b"},
		"because b was shut down":                                  {Name: "b", State: api.MemberDown},
	} {
		s := api.Status{
			VMs:     []api.VM{{Name: "web", Run: true, Node: "a", Owner: "a", State: "running", Protection: api.Protection{Level: "resume"}, Replica: full}},
			Cluster: &api.Cluster{Mode: "witness", Self: "a", Members: []api.Member{{Name: "a"}, peer}},
		}
		if protected, text := protectionSummary(s); protected || !strings.Contains(text, want) {
			t.Errorf("%t, %s; want %s", protected, text, want)
		}
	}
}

// TestSummaryIsolatedHost checks that a host that may itself be cut off does not suggest starting
// guests.
func TestSummaryIsolatedHost(t *testing.T) {
	advice := &api.ManualFailoverAdvice{Command: "vmctl ha promote web", CutOff: "b hears nobody"}
	s := api.Status{
		VMs: []api.VM{{Name: "web", Run: true, Node: "b", Owner: "a", State: api.StateUnknown, Protection: api.Protection{Level: "resume"}, Promote: advice}},
	}
	if _, text := protectionSummary(s); !strings.HasPrefix(text, "b hears nobody") || strings.Contains(text, "start") {
		t.Error(text)
	}
}

func TestSummaryNamesANodeThatIgnoresFlushes(t *testing.T) {
	guests := []api.VM{{}, {Replica: &api.Replica{Node: "a"}}}
	if text := ignoredFlushesText(guests); text != "" {
		t.Errorf("with current nodes: %q", text)
	}
	text := ignoredFlushesText(append(guests, api.VM{Replica: &api.Replica{Node: "b", IgnoresFlushes: true}}))
	if !strings.Contains(text, "Until b is upgraded") {
		t.Errorf("with an older node: %q", text)
	}
}
