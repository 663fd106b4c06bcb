package upgrade

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
)

// factsAt describes host b of a healthy site, on a Friday at noon. a is done, and c is ready.
func factsAt(step Step) Facts {
	host := func(name string, step Step) Host { return Host{Name: name, Position: Position{Plan: "p", Step: step}} }
	hasTurn := !slices.Contains([]Step{Downloading, Ready, Claiming, Done}, step)
	return Facts{
		Plan: Plan{ID: "p", Hosts: []string{"a", "b", "c"}, Stages: []string{"0.5.0"}, Soak: time.Minute, Timeout: time.Hour, WindowLength: time.Hour},
		Node: "b", Own: Progress{Position: Position{Plan: "p", Step: step, HasTurn: hasTurn}, NeedsPackage: true},
		Others: []Host{host("a", Done), host("c", Ready)}, Version: "0.5.0", Now: time.Date(2027, 1, 1, 12, 0, 0, 0, time.UTC),
	}
}

func TestDecide(t *testing.T) {
	type with []func(*Facts)
	var (
		ended       = func(f *Facts) { f.Run.HasEnded = true }
		failed      = func(f *Facts) { f.Run = Run{HasEnded: true, Failure: "no space"} }
		running     = func(f *Facts) { f.Run.IsRunning = true }
		late        = func(f *Facts) { f.Waited = 2 * time.Hour }
		halfHour    = func(f *Facts) { f.Waited = 31 * time.Minute }
		unprotected = func(f *Facts) { f.Site.Unprotected = "unprotected" }
		noEtcd      = func(f *Facts) { f.Site.Unhealthy = "etcd" }
		system      = func(f *Facts) { f.Plan.System, f.Own.Drains = true, true }
		drained     = func(f *Facts) { system(f); unprotected(f); f.Site.IsDrained, f.Own.HasTurn = true, true }
		resident    = func(f *Facts) { f.Site.Resident = "till" }
		booted      = func(f *Facts) { f.BootID = "next" }
		paused      = func(f *Facts) { f.Plan.Paused = true }
		dropped     = func(f *Facts) { f.Plan.Dropped = true }
		halted      = func(f *Facts) { f.Own.Halt = "why" }
		otherHalted = func(f *Facts) { f.Others[1].Halt = "why" }
		resumed     = func(f *Facts) { f.Plan.Attempt++ }
		current     = func(f *Facts) { f.Own.NeedsPackage = false }
		soaked      = func(f *Facts) { f.ProtectedFor = time.Minute }
		twoStages   = func(f *Facts) { f.Plan.Stages = []string{"0.5.*", "0.6.0"} }
	)
	window := func(text string) func(*Facts) { return func(f *Facts) { f.Plan.Window = text } }
	other := func(i int, step Step) func(*Facts) {
		return func(f *Facts) { f.Others[i].Position = factsAt(step).Own.Position }
	}
	silent := func(minutes time.Duration) func(*Facts) {
		return func(f *Facts) { f.Others[0].IsSilent, f.Others[0].Silence = true, minutes*time.Minute }
	}
	for name, c := range map[string]struct {
		at   Step
		with with
		want Decision
	}{
		"new plan":                 {Done, with{func(f *Facts) { f.Own.Plan = "old" }}, Decision{BeginStage, Downloading, ""}},
		"download before window":   {Downloading, with{window("Sun 02:00")}, Decision{Download, "", ""}},
		"downloaded":               {Downloading, with{ended}, Decision{Advance, Ready, ""}},
		"download fails":           {Downloading, with{failed}, Decision{Halt, "", "no space"}},
		"nothing to install":       {Downloading, with{current}, Decision{Advance, Done, ""}},
		"only the system":          {Downloading, with{current, system}, Decision{Download, "", ""}},
		"claim":                    {Ready, nil, Decision{Advance, Claiming, ""}},
		"predecessor first":        {Ready, with{other(0, Ready)}, Decision{Idle, "", "a goes first"}},
		"all download first":       {Ready, with{other(1, Downloading)}, Decision{Idle, "", "c is downloading"}},
		"window open":              {Ready, with{window("Fri 11:01")}, Decision{Advance, Claiming, ""}},
		"window closed":            {Ready, with{window("Fri 11:00"), late}, Decision{Idle, "", "2027-01-08 11:00"}},
		"never ready in a window":  {Ready, with{window("Fri 11:29"), unprotected, halfHour}, Decision{Halt, "", "unprotected"}},
		"not ready without window": {Ready, with{unprotected, halfHour}, Decision{Await, "", "unprotected"}},
		"window gone":              {Ready, with{window("2026-05-01 02:00")}, Decision{Halt, "", "never opens"}},
		"drained outside window":   {Ready, with{window("Sun 02:00"), drained}, Decision{Advance, Claiming, ""}},
		"unprotected":              {Ready, with{unprotected}, Decision{Await, "", "unprotected"}},
		"unprotected for long":     {Ready, with{unprotected, late}, Decision{Halt, "", "unprotected"}},
		"etcd":                     {Ready, with{noEtcd}, Decision{Await, "", "etcd"}},
		"migration":                {Ready, with{func(f *Facts) { f.Site.Job = "job" }}, Decision{Await, "", "job"}},
		"a user's maintenance":     {Ready, with{func(f *Facts) { f.Site.IsDrained = true }}, Decision{Await, "", "maintenance"}},
		"unseen pause":             {Ready, with{func(f *Facts) { f.Others[1].Revision = "x" }}, Decision{Await, "", "this plan"}},
		"paused":                   {Ready, with{paused}, Decision{Idle, "", ""}},
		"halted elsewhere":         {Ready, with{otherHalted}, Decision{Idle, "", ""}},
		"overwritten drop":         {Ready, with{func(f *Facts) { f.Others[1].Step = Abandoned }}, Decision{Idle, "", ""}},
		"newcomer":                 {Ready, with{func(f *Facts) { f.Others[1].Name = "d" }}, Decision{Halt, "", "d has joined"}},
		"halted host removed":      {Ready, with{func(f *Facts) { f.Others = f.Others[1:] }}, Decision{Halt, "", "a was removed"}},
		"dies in its turn":         {Ready, with{other(0, Installing), silent(3)}, Decision{Halt, "", "was installing"}},
		"reboots":                  {Ready, with{other(0, Rebooting), silent(30)}, Decision{Idle, "", ""}},
		"never boots":              {Ready, with{other(0, Rebooting), silent(61)}, Decision{Halt, "", "was rebooting"}},
		"dead predecessor":         {Ready, with{other(0, Ready), silent(61)}, Decision{Halt, "", "a has not answered"}},
		"off before the window":    {Ready, with{silent(61), window("Sun 02:00")}, Decision{Idle, "", ""}},
		"turn":                     {Claiming, nil, Decision{TakeTurn, Preparing, ""}},
		"rival claim":              {Claiming, with{other(1, Claiming)}, Decision{Advance, Ready, ""}},
		"claim in a partition":     {Claiming, with{silent(0)}, Decision{Advance, Ready, ""}},
		"claim in a pause":         {Claiming, with{paused}, Decision{Advance, Ready, ""}},
		"prepare":                  {Preparing, nil, Decision{RelaxTimes, Installing, ""}},
		"prepare the system":       {Preparing, with{system}, Decision{RelaxTimes, Draining, ""}},
		"drain":                    {Draining, with{system}, Decision{Drain, Installing, ""}},
		"install in a pause":       {Installing, with{paused, resident}, Decision{Install, "", ""}},
		"install when drained":     {Installing, with{drained}, Decision{Install, "", ""}},
		"protection lost":          {Installing, with{unprotected}, Decision{Await, "", "unprotected"}},
		"no install after a halt":  {Installing, with{otherHalted}, Decision{Await, "", "halted"}},
		"installer hangs":          {Installing, with{running, late}, Decision{Halt, "", "package manager"}},
		"installer fails":          {Installing, with{failed}, Decision{Halt, "", "no space"}},
		"old agent stays":          {Installing, with{ended, func(f *Facts) { f.Version = "0.4.0" }}, Decision{Halt, "", "still runs 0.4.0"}},
		"power cut":                {Installing, with{booted}, Decision{Halt, "", "went down"}},
		"installed":                {Installing, with{ended}, Decision{Advance, Returning, ""}},
		"system installed":         {Installing, with{ended, drained}, Decision{Advance, Rebooting, ""}},
		"reboot":                   {Rebooting, with{drained}, Decision{Reboot, "", ""}},
		"guest has come back":      {Rebooting, with{drained, resident}, Decision{Await, "", "till"}},
		"guest needs the host":     {Rebooting, with{drained, func(f *Facts) { f.Site.Dependent = "db" }}, Decision{Await, "", "db"}},
		"no reboot without quorum": {Rebooting, with{drained, noEtcd}, Decision{Await, "", "etcd"}},
		"rebooted":                 {Rebooting, with{drained, booted}, Decision{Advance, Returning, ""}},
		"return":                   {Returning, nil, Decision{Undrain, Soaking, ""}},
		"soak beyond the timeout":  {Soaking, with{late}, Decision{Await, "", "PROTECTED"}},
		"never protected":          {Soaking, with{late, unprotected}, Decision{Halt, "", "unprotected"}},
		"new agent crashes":        {Soaking, with{soaked, func(f *Facts) { f.AgentStart++ }}, Decision{Halt, "", "restarted"}},
		"soaked":                   {Soaking, with{soaked}, Decision{Advance, Restoring, ""}},
		"move back":                {Restoring, with{func(f *Facts) { f.Site.Displaced = "till" }}, Decision{MoveBack, "", ""}},
		"end":                      {Restoring, nil, Decision{EndTurn, Done, ""}},
		"stage incomplete":         {Done, with{twoStages}, Decision{Idle, "", ""}},
		"next stage":               {Done, with{twoStages, other(1, Done)}, Decision{BeginStage, Downloading, ""}},
		"stays halted":             {Installing, with{halted}, Decision{Idle, "", ""}},
		"resume an installation":   {Installing, with{halted, resumed, booted}, Decision{Retry, Ready, ""}},
		"resume a soak":            {Soaking, with{halted, resumed}, Decision{Retry, Returning, ""}},
		"drop":                     {Installing, with{halted, dropped}, Decision{EndTurn, Abandoned, ""}},
		"drop under the installer": {Installing, with{dropped, running, late}, Decision{Await, "", ""}},
		"replaced plan":            {Soaking, with{func(f *Facts) { f.Plan.ID = "q" }}, Decision{EndTurn, Abandoned, ""}},
	} {
		f := factsAt(c.at)
		for _, change := range c.with {
			change(&f)
		}
		if got := Decide(f); got.Action != c.want.Action || got.Next != c.want.Next || !strings.Contains(got.Reason, c.want.Reason) {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}

func TestPlacementIsHeldWhileTheSystemsDiffer(t *testing.T) {
	for _, c := range []struct {
		isSystem bool
		a, b, c  Step
		want     bool
	}{
		{true, Ready, Ready, Ready, false}, {true, Draining, Ready, Ready, true}, {true, Done, Ready, Ready, true},
		{true, Done, Done, Soaking, true}, {true, Done, Done, Done, false}, {false, Done, Ready, Ready, false},
	} {
		f := factsAt(c.b)
		f.Plan.System, f.Others[0].Position, f.Others[1].Position = c.isSystem, factsAt(c.a).Own.Position, factsAt(c.c).Own.Position
		if got := f.HoldsPlacement(); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

// Each host changes between two plans at any time, and asks the others one by one. An unanswered question leaves it with its old view.
func TestRivalPlansNeverGiveTwoHostsTheTurn(t *testing.T) {
	random, turns := rand.New(rand.NewPCG(1, 2)), 0
	var hosts [3]Facts
	var asked [3]int
	for i := range hosts {
		hosts[i] = factsAt(Ready)
		hosts[i].Node, hosts[i].Run.HasEnded, hosts[i].ProtectedFor = hosts[i].Plan.Hosts[i], true, time.Hour
	}
	for range 100_000 {
		i := random.IntN(3)
		f := &hosts[i]
		if n := asked[i]; n < 2 {
			peer, view := hosts[(i+n+1)%3], &f.Others[n]
			if view.Name, view.IsSilent = peer.Node, random.IntN(4) == 0; !view.IsSilent {
				view.Position = peer.Own.Position
			}
			asked[i]++
			continue
		}
		d := Decide(*f)
		switch d.Action {
		case BeginStage:
			f.Own.Plan = f.Plan.ID
		case TakeTurn:
			if slices.ContainsFunc(hosts[:], func(h Facts) bool { return h.Own.HasTurn }) {
				t.Fatalf("%s takes a second turn: %+v", f.Node, hosts)
			}
			f.Own.HasTurn, turns = true, turns+1
		case EndTurn:
			f.Own.HasTurn = false
		}
		if asked[i] = 0; d.Next != "" {
			f.Own.Step = d.Next
		}
		if random.IntN(12) == 0 {
			f.Plan.ID = []string{"p", "p", "p", "q"}[random.IntN(4)]
		}
	}
	if turns < 100 {
		t.Errorf("only %d turns were taken", turns)
	}
}
