package upgrades

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/upgrade"
)

func TestJudge(t *testing.T) {
	status := api.Status{Node: api.Node{Name: "a"}, Summary: "why", VMs: []api.VM{{Name: "db", UUID: "1", Owner: "b"}, {Name: "till", Owner: "a"}}}
	jobs := []api.Job{{Operation: "upgrade"}}
	if got := judge(status, nil, jobs, nil); got != (upgrade.Site{}) {
		t.Errorf("a site without protected guests: %+v", got)
	}
	status.Risks, status.VMs[1].Run = make([]api.FailoverPrediction, 1), true
	want := upgrade.Site{Unprotected: "the site is not PROTECTED: why", Job: "job 7 (drain) is running", Resident: "till runs on node a", Displaced: "db"}
	if got := judge(status, nil, append(jobs, api.Job{ID: "7", Operation: "drain"}), []string{"1"}); got != want {
		t.Errorf("got %+v", got)
	}
}

func TestClusterProblem(t *testing.T) {
	alarms := []api.NodeAlarms{{Node: "c", Alarms: []api.Alarm{{Kind: "host-busy"}, {Kind: "etcd-member-failed"}}}}
	drained := []api.Member{{Name: "b", Reachable: true, State: api.MemberMaintenance}}
	for want, c := range map[string]api.Cluster{
		"b does not answer":   {Members: []api.Member{{Name: "b"}}},
		"b is out of service": {Members: drained},
		"witness":             {Witness: &api.Witness{}},
		"no quorum":           {Etcd: &api.EtcdStatus{Problem: "no quorum"}},
		"etcd-member-failed":  {Self: "b", Members: drained},
	} {
		if got := clusterProblem(&c, alarms); !strings.Contains(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestCheckOptionsRefusesBadOnes(t *testing.T) {
	for _, o := range []api.UpgradeOptions{
		{}, {To: "0.5"}, {System: true, SoakSeconds: -1}, {System: true, TimeoutSeconds: 1e30}, {System: true, Window: "soon"},
		{System: true, Window: "2026-05-01 02:00"}, {System: true, Name: strings.Repeat("x", 201)},
	} {
		if _, err := CheckOptions(o, time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)); err == nil || api.AsError(err).Code != api.Usage {
			t.Errorf("%+v: got %v", o, err)
		}
	}
}

func guestOn(owner, name, level string) api.VM {
	v := api.VM{Name: name, UUID: name, Owner: owner, Run: true}
	v.Protection.Level = level
	return v
}

func TestDependentGuest(t *testing.T) {
	status := api.Status{Node: api.Node{Name: "a"}, VMs: []api.VM{guestOn("b", "till", "ft"), {Name: "template"}}}
	for outcome, want := range map[api.FailoverPrediction]string{
		{VM: "till", Fate: "goes-on"}:                           "",
		{VM: "template", Fate: "stays-down", Lost: true}:        "",
		{VM: "till", Fate: "halts", Reason: "why"}:              "till needs node a: why",
		{VM: "till", Fate: "pauses", Reason: "why", Lost: true}: "till needs node a: why",
	} {
		if got := dependentGuest(status, []api.FailoverPrediction{outcome}); got != want {
			t.Errorf("%+v: got %q", outcome, got)
		}
	}
	if status.VMs[0].Protection.Degraded = "hold"; !strings.Contains(dependentGuest(status, nil), "--degraded run") {
		t.Error("the reboot would silence a guest that was set to hold after the drain")
	}
}

// a's guests have moved to b, which has the older QEMU until its own turn.
func TestGuestThatResumesComesBackWithItsOwnersDrain(t *testing.T) {
	plan := upgrade.Plan{ID: "p", System: true, Stages: []string{"0.5.0"}}
	status := api.Status{Node: api.Node{Name: "a"}, VMs: []api.VM{guestOn("b", "web", "restart"), guestOn("b", "till", "resume"), guestOn("b", "db", "ft")}}
	a := upgrade.Progress{Position: upgrade.Position{Plan: "p"}, Guests: []string{"web", "till"}}
	if got := judge(status, nil, nil, a.Guests).Displaced; got != "web" {
		t.Fatalf("a fetches %q first", got)
	}
	if status.VMs[0].Owner = "a"; judge(status, nil, nil, a.Guests).Displaced != "" {
		t.Fatal("a fetches a guest that could then not resume on b")
	}
	a = withoutTurn(a, status)
	a.Step, status.Node.Name = upgrade.Done, "b"
	b := withTurn(upgrade.Progress{}, plan, status, map[string]upgrade.Progress{"a": a})
	status.VMs[1].Owner, status.VMs[2].Owner = "a", "a"
	if got := judge(status, nil, nil, b.Guests).Displaced; got != "db" || len(b.Guests) != 1 {
		t.Errorf("b fetches %q of %q", got, b.Guests)
	}
}

func TestSystemUpgradeIsRefusedAtItsStart(t *testing.T) {
	hosts, status := []api.HostUpgrade{{Node: "a"}, {Node: "b", Encrypted: "why"}}, api.Status{VMs: []api.VM{guestOn("a", "till", "ft")}}
	if err := checkMayReboot(api.UpgradeOptions{}, hosts, status); err == nil || !strings.Contains(err.Error(), "node b may wait for a passphrase") {
		t.Errorf("with an encrypted host: %v", err)
	}
	confirmed := api.UpgradeOptions{ConfirmUnlocks: true}
	if err := checkMayReboot(confirmed, hosts, status); err != nil {
		t.Errorf("with the confirmation: %v", err)
	}
	if status.VMs[0].Protection.Degraded = "hold"; checkMayReboot(confirmed, hosts, status) == nil {
		t.Error("a guest with --degraded hold is accepted")
	}
}

func TestSiteThatIsNeverProtectedIsRefused(t *testing.T) {
	for mode, isRefused := range map[string]bool{"none": true, "bias": true, "witness": false, "fence": false} {
		status := api.Status{Cluster: &api.Cluster{Mode: mode}}
		if err := checkCanBeProtected(status); err != nil {
			t.Errorf("%s, without protected guests: %v", mode, err)
		}
		if status.Risks = make([]api.FailoverPrediction, 1); (checkCanBeProtected(status) != nil) != isRefused {
			t.Errorf("%s: %v", mode, checkCanBeProtected(status))
		}
	}
}
