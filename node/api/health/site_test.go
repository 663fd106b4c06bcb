package health

import (
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

var now = time.Date(2026, 3, 4, 5, 6, 7, 0, time.UTC)

func ago(seconds float64) api.Time { return api.Time{Time: now.Add(-duration(seconds))} }

// threeHosts returns the status on b, a minute after a has died.
func threeHosts(guests ...api.VM) api.Status {
	s := api.Status{Node: api.Node{Name: "b"}, Cluster: &api.Cluster{
		Self: "b", Grown: true, ReprotectAfterSeconds: 300,
		Members: []api.Member{{Name: "a", SeenAgo: new(60.0)}, {Name: "b", Reachable: true}, {Name: "c", Reachable: true}},
	}}
	for _, v := range guests {
		s.VMs = append(s.VMs, Guest(v, Surroundings{CanTakeOver: !v.Run && !isFromOwner(v)}))
	}
	return s
}

func TestDeadHost(t *testing.T) {
	printer := running("print", "a", "")
	printer.Protection.Level = "none"
	loseOwner(&printer)
	files := running("files", "a", "b")
	stop(&files)
	loseOwner(&files)
	till := running("till", "b", "c")
	till.Redundancy.ThirdVote = "a"
	broken := running("broken", "b", "a")
	broken.State = "stopped"

	s := threeHosts(running("web", "c", "a"), running("drilled", "b", "a"), running("earlier", "b", "a"), printer, files, till, broken)
	s.Node.Alarms = []api.Alarm{{Kind: "peer-lost"}, {Kind: "guest-failed", VM: "broken"}}
	s.Risks = []api.FailoverPrediction{{VM: "broken"}, {VM: "web"}}
	others := []api.NodeAlarms{{Node: "c", Alarms: []api.Alarm{{Kind: "unprotected", VM: "web"}, {Kind: "witness-lost"}, {Kind: "drive-failing"}}}}
	s = Site(s, others, []api.Failover{
		{VM: "web", From: "a", Cause: api.CauseFailure, Time: ago(57)},
		{VM: "broken", From: "a", Cause: api.CauseFailure, Time: ago(57)},
		{VM: "drilled", From: "a", Cause: api.CauseDrill, Time: ago(62)},
		{VM: "earlier", From: "a", Cause: api.CauseFailure, Time: ago(600)},
	}, now)

	want := `Host a has been unreachable for 1m0s.
  DOWN                   1  broken
  may be down            1  print
  failed over            1  web
  stopped, can start     1  files
  no replica             4  web, drilled and 2 more
  no witness             1  till
  next: ` + "`vmctl ha why broken`" + ` says why that guest does not run.
  next: Unprotected guests stay down until a returns, unless you restore their backups.
  next: New replicas in 4m0s, unless a returns first.
  next: Guests get a witness again when a returns, or when you add a host or a witness.
`
	if got := IncidentText(s.Incidents[0], 25); got != want || s.Health != api.SiteGuestsDown {
		t.Errorf("the site is %s:\n%s", s.Health, got)
	}

	var unexplained []string
	for _, alarm := range s.Alarms {
		if alarm.Incident == "" {
			unexplained = append(unexplained, alarm.Node+" "+alarm.Kind)
		}
	}
	if !slices.Equal(unexplained, []string{"b guest-failed", "c drive-failing"}) {
		t.Errorf("the alarms outside the incident are %q", unexplained)
	}
	if s.Risks[0].Incident != "" || s.Risks[1].Incident != "host/a" {
		t.Errorf("only the reason of the guest that is down must stay in sight: %+v", s.Risks)
	}
}

func TestIncidentOutlastsAgentRestart(t *testing.T) {
	s := threeHosts(running("web", "b", "a"))
	s.Cluster.Members[0].SeenAgo = nil
	s.Node.Started = ago(5)
	s.Node.Alarms = []api.Alarm{{Kind: "peer-lost", Since: ago(3600)}}

	s = Site(s, nil, []api.Failover{{VM: "web", From: "a", Cause: api.CauseFailure, Time: ago(3601)}}, now)
	if len(s.Incidents[0].FailedOver) != 1 || !slices.Equal(s.AlarmsUnknown, []string{"c"}) {
		t.Errorf("%+v; no alarms of %q", s.Incidents, s.AlarmsUnknown)
	}
}

func TestRehearsalsAndPlannedAbsenceAreNoFailure(t *testing.T) {
	drilled := running("web", "b", "c")
	drilled.State = api.StateFrozen
	drilled.InDrill = true
	temporary := drilled
	temporary.UUID = specs.NewSelftestUUID()
	temporary.Name = specs.SelftestGuestName(temporary.UUID)

	for cause, v := range map[string]api.VM{api.CauseDrill: drilled, api.CauseSelftest: temporary} {
		s := threeHosts(v)
		s.Cluster.Members[0].State = api.MemberDown
		s.Node.Alarms = []api.Alarm{{Kind: "lease-expired", VM: v.Name}}

		s = Site(s, nil, nil, now)
		if len(s.Incidents) != 1 || s.Incidents[0].Cause != cause || s.Health != api.SiteTesting {
			t.Errorf("%s: the site is %s, with %+v", cause, s.Health, s.Incidents)
		}
	}
}
