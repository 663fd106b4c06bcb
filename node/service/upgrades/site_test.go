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
