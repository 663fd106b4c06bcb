package cli

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/api/health"
)

// siteWithDeadHost returns the status of 40 guests on b, of which 20 ran on a.
func siteWithDeadHost(hasFailedOver bool) api.Status {
	now := time.Now()
	members := []api.Member{{Name: "a", SeenAgo: new(60.0)}, {Name: "b", Reachable: true}, {Name: "c", Reachable: true}}
	s := api.Status{Node: api.Node{Name: "b"}, Cluster: &api.Cluster{Self: "b", Members: members}}

	var failovers []api.Failover
	other := api.NodeAlarms{Node: "c", Alarms: []api.Alarm{{Kind: "drive-failing", Text: "sda is failing"}}}
	for i := range 40 {
		v := api.VM{Name: fmt.Sprint("guest-", i), State: "running", Run: true, Owner: "b", Node: "b", Replica: &api.Replica{Node: "a"}}
		if i < 20 && hasFailedOver {
			failovers = append(failovers, api.Failover{VM: v.Name, From: "a", Cause: api.CauseFailure, Time: api.Time{Time: now}})
		} else if i < 20 {
			v.Owner = "a"
			v.State = api.StateUnknown
			v.Promote = &api.ManualFailoverAdvice{Command: "vmctl ha promote " + v.Name, PeerOff: "a"}
		}
		s.VMs = append(s.VMs, health.Guest(v, health.Surroundings{}))
		s.Risks = append(s.Risks, api.FailoverPrediction{VM: v.Name, Reason: "it is not protected"})
		s.Node.Alarms = append(s.Node.Alarms, api.Alarm{Kind: "unprotected", VM: v.Name})
		other.Alarms = append(other.Alarms, api.Alarm{Kind: fmt.Sprint("kind-", i/2), VM: v.Name})
	}
	return health.Site(s, []api.NodeAlarms{other}, failovers, now)
}

func TestStatusFitsAScreen(t *testing.T) {
	for hasFailedOver, phrases := range map[bool][]string{
		true:  {"failed over 20 guest-0,", "40 running"},
		false: {"may be down 20 guest-0,", "vmctl ha promote guest-0", "Do not do this if a", "19 more guests"},
	} {
		startFakeAgent(t, siteWithDeadHost(hasFailedOver))
		code, text, _ := run("", "status")
		if code != 0 || strings.Count(text, "\n") > screenLines {
			t.Errorf("exit code %d, %d lines:\n%s", code, strings.Count(text, "\n"), text)
		}
		for _, want := range append(phrases, "Host a has been unreachable", "resynced when a returns", "on c: sda is failing", "(and 1 more)", "not shown") {
			if !strings.Contains(oneLine(text), want) {
				t.Errorf("no %q in:\n%s", want, text)
			}
		}

		_, text, _ = run("", "status", "--all")
		if strings.Count(text, "\nat risk") != 40 || strings.Count(text, "\nalarm") != 81 || strings.Count(text, "\nguest-") != 40 {
			t.Errorf("--all leaves something out:\n%s", text)
		}
	}
}

func TestAlarmList(t *testing.T) {
	startFakeAgent(t, siteWithDeadHost(true))
	_, text, _ := run("", "alarm", "ls")
	if strings.Count(text, "\n") != 82 || !strings.Contains(oneLine(text), "c drive-failing -") {
		t.Error(text)
	}

	startFakeAgent(t, api.Status{Health: api.SiteAlarmsUnknown, AlarmsUnknown: []string{"c"}})
	_, text, warnings := run("", "--output", "json", "alarm", "ls")
	if text != "[]\n" || !strings.Contains(warnings, "node c has not reported") {
		t.Error(text, warnings)
	}
}
