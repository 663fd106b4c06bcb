package forecast

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/placement"
)

// healthySite returns three hosts and the guest web, which runs on a, has its replica on b and its third vote on c.
func healthySite() Site {
	site := Site{Mode: ha.ModeWitness, Grown: true, Etcd: []string{"a", "b", "c"}}
	for _, name := range site.Etcd {
		site.Hosts = append(site.Hosts, Host{Name: name, Capacity: placement.Resources{Memory: 100}})
	}
	site.Guests = []Guest{{
		Name: "web", Owner: "a", Partner: "b", Run: true, Level: ha.LevelResume, Covers: ha.LevelResume, Gap: "it has a gap",
		NeedsLease: true, Vote: Vote{Name: "c"}, Uses: placement.Resources{Memory: 40, Tmpfs: 30}, Resident: true, HasDisks: true,
		Bridges: []string{"br0"}, Paths: []Path{{Addr: "cable", Interface: "eth1", Up: true}, {Addr: "lan", Interface: "br0", Up: true}},
	}}
	return site
}

func TestOutcomes(t *testing.T) {
	powerA, powerB, powerC := Failure{Power, "a"}, Failure{Power, "b"}, Failure{Power, "c"}
	nothing := func(*Site, *Guest) {}
	stop := func(_ *Site, g *Guest) { g.Run, g.Covers = false, ha.LevelRestart }
	losePartner := func(_ *Site, g *Guest) { g.PartnerSilent, g.Covers = true, ha.LevelNone }
	loseVote := func(s *Site, g *Guest) { g.Vote.Silent, s.Hosts[2].Silent = true, true }
	bias := func(host string) func(*Site, *Guest) {
		return func(s *Site, g *Guest) {
			s.Mode, s.Bias, g.NeedsLease, g.Paths = ha.ModePreferredNode, host, host != "a", g.Paths[:1]
		}
	}
	fence := func(broken int) func(*Site, *Guest) {
		return func(s *Site, g *Guest) { s.Mode, g.NeedsLease, s.Hosts[broken].CannotFence = ha.ModeFence, false, true }
	}
	for name, c := range map[string]struct {
		change      func(*Site, *Guest)
		failure     Failure
		fate        Fate
		reason      string
		isLost      bool
		isProtected bool
	}{
		"the owner":         {nothing, powerA, Resumes, "b and c would vote for it", false, true},
		"the partner":       {nothing, powerB, GoesOn, "c confirms its lease", false, true},
		"a third host":      {nothing, powerC, GoesOn, "b confirms its lease", false, true},
		"the disk":          {nothing, Failure{Disk, "a"}, Resumes, "last checkpoint on b", false, true},
		"the uplink":        {nothing, Failure{Uplink, "a"}, Migrates, "live migration to b", false, true},
		"the link":          {nothing, Failure{Link, "b"}, GoesOn, "continue at lan", false, true},
		"a dead partner":    {losePartner, powerA, StaysDown, "it has a gap", true, false},
		"and then the vote": {losePartner, powerC, Halts, "no voter would be left", true, false},
		"a dead witness":    {loseVote, powerA, StaysDown, "its witness c does not answer", true, false},
		"and the partner":   {loseVote, powerB, Halts, "no voter would be left", true, false},
		"and a disk":        {loseVote, Failure{Disk, "a"}, Resumes, "", false, false},
		"only the partner misses the vote": {
			func(s *Site, _ *Guest) { s.Hosts[1].NoVoteWith = []string{"a"} }, powerA, StaysDown, "b does not reach its witness c", true, false,
		},
		"a new tiebreaker": {func(_ *Site, g *Guest) { g.Pending = true }, powerA, StaysDown, "not in force yet", true, false},
		"no tiebreaker":    {func(s *Site, _ *Guest) { s.Mode = ha.ModeNone }, powerA, StaysDown, "without a witness, fencing or bias", true, false},
		"the witness": {
			func(s *Site, g *Guest) { s.HasWitness, g.Vote = true, Vote{Name: "w", IsWitness: true} }, Failure{Part: Witness}, GoesOn, "b confirms", false, true,
		},
		"the preferred owner":   {bias("a"), powerA, StaysDown, "only a takes guests over", true, false},
		"the preferred partner": {bias("b"), powerB, Halts, "it would freeze without b", true, false},
		"the link to it":        {bias("b"), Failure{Link, "a"}, Isolated, "the preferred node would run all guests", false, false},
		"fencing":               {fence(2), powerA, Resumes, "b would power a off", false, true},
		"the partner's device":  {fence(1), powerA, StaysDown, "the fencing device of b", true, false},
		"the owner's device":    {fence(0), powerB, Pauses, "the fencing device of a", true, false},
		"no memory image":       {func(_ *Site, g *Guest) { g.Covers = ha.LevelRestart }, powerA, Boots, "it has a gap", true, false},
		"none is wanted":        {func(_ *Site, g *Guest) { g.Covers, g.Reboots = ha.LevelRestart, true }, powerA, Boots, "", false, true},
		"the action leave":      {func(_ *Site, g *Guest) { g.IsLeft = true }, powerA, StaysDown, "recovery action is leave", true, false},
		"no level":              {func(_ *Site, g *Guest) { g.Level, g.Covers = ha.LevelNone, ha.LevelNone }, powerA, StaysDown, "not protected", false, false},
		"a partner that shuts down": {
			func(s *Site, _ *Guest) { s.Hosts[1].ShutDown = true }, powerA, StaysDown, "b was shut down on purpose", true, false,
		},
		"an owner that shuts down": {func(s *Site, _ *Guest) { s.Hosts[0].ShutDown = true }, powerA, Resumes, "", false, true},
		"maintenance":              {func(s *Site, _ *Guest) { s.Hosts[1].Maintenance = true }, powerA, Resumes, "although it is in maintenance", false, true},
		"a stopped guest and maintenance": {
			func(s *Site, g *Guest) { s.Hosts[1].Maintenance, g.Run = true, false }, powerA, Startable, "after its maintenance", false, true,
		},
		"a full database":        {func(s *Site, _ *Guest) { s.Hosts[1].CannotStore = true }, powerA, StaysDown, "its database", true, false},
		"a small partner":        {func(s *Site, _ *Guest) { s.Hosts[1].Capacity.Memory = 39 }, powerA, StaysDown, "too little memory", true, false},
		"one of unknown size":    {func(s *Site, _ *Guest) { s.Hosts[1].Capacity.Memory = 0 }, powerA, Resumes, "", false, true},
		"a host label":           {func(_ *Site, g *Guest) { g.HostLabels = []string{"rack=1"} }, powerA, Resumes, "lacks its host label rack=1", true, false},
		"and in a pair":          {func(s *Site, g *Guest) { s.Grown, g.HostLabels = false, []string{"x=1"} }, powerA, Resumes, "label x=1", true, false},
		"a vote that shuts down": {func(s *Site, _ *Guest) { s.Hosts[2].ShutDown = true }, powerA, StaysDown, "witness c was shut down", true, false},
		"and then the partner":   {func(s *Site, _ *Guest) { s.Hosts[2].ShutDown = true }, powerB, Halts, "no voter would be left", true, false},
		"etcd's only member":     {func(s *Site, _ *Guest) { s.Etcd = s.Etcd[:1] }, powerA, Resumes, "etcd would have no quorum", false, false},
		"one file server":        {func(_ *Site, g *Guest) { g.CommonStorage = "nas has both" }, Failure{Disk, "a"}, Pauses, "nas has both", true, false},
		"shared storage":         {func(_ *Site, g *Guest) { g.SharedPools = []string{"san"} }, Failure{Disk, "a"}, Boots, "shared storage", false, true},
		"a single bridge":        {func(_ *Site, g *Guest) { g.Paths = g.Paths[1:] }, Failure{Uplink, "a"}, Isolated, "the same bridge", false, true},
		"a cable for heartbeats": {
			func(_ *Site, g *Guest) { g.Paths[0].HeartbeatOnly = true }, Failure{Uplink, "a"}, Unreachable, "reserved for heartbeats", true, false,
		},
		"a stopped guest":     {stop, powerA, Startable, "started or cloned on b", false, true},
		"and its partner":     {stop, powerB, StaysStopped, "started on a", false, true},
		"its only copy":       {func(_ *Site, g *Guest) { g.Run, g.Covers = false, ha.LevelNone }, powerA, StaysDown, "it has a gap", true, false},
		"a guest that's down": {func(_ *Site, g *Guest) { g.Down = "it does not run" }, powerC, StaysDown, "it does not run", true, false},
	} {
		site := healthySite()
		c.change(&site, &site.Guests[0])
		if o := site.Without(c.failure)[0]; o.Fate != c.fate || o.Lost != c.isLost || !strings.Contains(o.Reason, c.reason) {
			t.Errorf("%s: %+v, want %s, lost %t, %q", name, o, c.fate, c.isLost, c.reason)
		}
		if v := site.Judge(); v.Protected != c.isProtected {
			t.Errorf("%s: protected %t: %s", name, v.Protected, v.Summary)
		}
	}
}

// TestCapacityFollowsPriority checks that only the guests that find no memory are lost, and that the failures of different hosts do not add up.
func TestCapacityFollowsPriority(t *testing.T) {
	site := healthySite()
	web := site.Guests[0]
	web.Resident = false
	db, till, other := web, web, web
	db.Name, db.Priority, till.Name, other.Name, other.Owner, other.Vote.Name = "db", -1, "till", "other", "c", "a"
	site.Guests, site.Hosts[0].Capacity.Memory = []Guest{db, other, till, web}, 200
	v := site.Judge()
	if len(v.Risks) != 1 || v.Risks[0].Guest != "db" || len(v.Shortages) != 1 || v.Shortages[0].Host != "b" || v.Shortages[0].Need.Memory != 120 {
		t.Errorf("%+v", v)
	}
}

func TestSummaries(t *testing.T) {
	add := func(s *Site, name string, change func(*Guest)) {
		g := s.Guests[0]
		g.Name = name
		change(&g)
		s.Guests = append(s.Guests, g)
	}
	freeze := func(g *Guest) { g.Frozen, g.Down = true, "it is frozen, because its lease has ended" }
	for want, change := range map[string]func(*Site){
		"1 of 1 protected guests will fail over if their host dies": func(*Site) {},
		"1 of 1 protected guests will fail over if their host dies, and 1 stopped guest can be started on its partner": func(s *Site) {
			add(s, "spare", func(g *Guest) { g.Run = false })
		},
		"1 of 1 protected guests will fail over if their host dies; the shared storage san must be redundant itself": func(s *Site) {
			s.Guests[0].SharedPools = []string{"san", "san"}
		},
		"no guest has protection": func(s *Site) { s.Guests[0].Level = ha.LevelNone },
		"this node has no partner, so there is no failover when it dies": func(s *Site) { s.Hosts = s.Hosts[:1] },
		"1 of 3 protected guests have their full protection; till has a gap": func(s *Site) {
			add(s, "kiosk", func(g *Guest) { g.IsLeft, g.Uses = true, placement.Resources{} })
			add(s, "till", func(g *Guest) { g.Covers = ha.LevelNone })
		},
		"web is frozen, because its lease has ended": func(s *Site) { freeze(&s.Guests[0]) },
		"2 guests are frozen; db is frozen, because its lease has ended": func(s *Site) {
			freeze(&s.Guests[0])
			add(s, "db", freeze)
		},
		"web may be down, because its host a is unreachable; it does not fail over automatically, but you can start it on b": func(s *Site) {
			add(s, "db", freeze)
			s.Guests[0].OwnerSilent, s.Guests[0].Promotion = true, &Promotion{Host: "b"}
		},
		"b hears nobody; it cannot tell whether web runs on a": func(s *Site) {
			s.Guests[0].OwnerSilent, s.Guests[0].Promotion = true, &Promotion{Host: "b", CutOff: "b hears nobody"}
		},
	} {
		site := healthySite()
		if change(&site); site.Judge().Summary != want {
			t.Errorf("%q, want %q", site.Judge().Summary, want)
		}
	}
}

// randomSite returns a site in which each fact is bad with a small probability, so that both verdicts are frequent.
func randomSite(r *rand.Rand) Site {
	rare := func() bool { return r.IntN(40) == 0 }
	text := func(s string) string { return map[bool]string{true: s}[rare()] }
	levels := []ha.ProtectionLevel{ha.LevelNone, ha.LevelRestart, ha.LevelResume, ha.LevelFT}
	site := Site{Mode: ha.ModeWitness, Bias: "h0"}
	for i := range 1 + r.IntN(5) {
		h := Host{Name: fmt.Sprint("h", i), Maintenance: rare(), ShutDown: rare(), CannotFence: r.IntN(8) == 0, CannotStore: rare()}
		h.Capacity.Memory, h.NoVoteWith = 60+r.Int64N(300), []string{text("h0")}
		site.Hosts = append(site.Hosts, h)
	}
	if site.Grown = len(site.Hosts) > 2; !site.Grown {
		site.Mode = []ha.TiebreakerMode{ha.ModeWitness, ha.ModeFence, ha.ModePreferredNode, ha.ModeNone}[r.IntN(4)]
		site.HasWitness = site.Mode == ha.ModeWitness
	}
	for i := range r.IntN(5) {
		order := append(r.Perm(len(site.Hosts)), -1, -1)
		name := func(i int) string { return map[bool]string{true: fmt.Sprint("h", order[i])}[order[i] >= 0] }
		g := Guest{
			Name: fmt.Sprint("g", i), Owner: name(0), Partner: name(1), Vote: Vote{Name: name(2), Silent: rare()}, Run: r.IntN(4) > 0,
			Level: levels[r.IntN(4)], Gap: "it has a gap", Reboots: rare(), IsLeft: rare(), PartnerSilent: rare(), Pending: rare(),
			Uses: placement.Resources{Memory: 40, Tmpfs: 30}, Resident: r.IntN(2) == 0, Priority: r.IntN(2), HasDisks: !rare(),
			CommonStorage: text("nas"), NoEvacuation: text("so"), Bridges: []string{"br0"}[:r.IntN(2)],
			Paths: []Path{{Interface: "br0", Up: true}, {Interface: "eth1", Up: !rare(), HeartbeatOnly: rare()}}[:1+r.IntN(2)],
		}
		if site.HasWitness {
			g.Vote.Name, g.Vote.IsWitness = "w", true
		}
		g.NeedsLease = g.hasLevel() && (site.Mode == ha.ModeWitness || site.Mode == ha.ModePreferredNode && g.Owner != site.Bias)
		if g.Covers = g.Level; rare() || g.PartnerSilent {
			g.Covers = levels[r.IntN(4)]
		}
		if g.OwnerSilent = rare(); g.OwnerSilent || g.Run && rare() {
			g.Down = "it is down"
		}
		site.Guests = append(site.Guests, g)
	}
	return site
}

// TestVerdictMatchesEveryWhatIf compares the verdict, which tries only the failures that can touch a guest, with all of them.
func TestVerdictMatchesEveryWhatIf(t *testing.T) {
	protected := 0
	const seeds = 3000
	for seed := range uint64(seeds) {
		r := rand.New(rand.NewPCG(seed, 0))
		site := randomSite(r)
		verdict, lost := site.Judge(), map[string]bool{}
		for _, f := range site.Failures() {
			outcomes := site.Without(f)
			if len(outcomes) != len(site.Guests) {
				t.Fatalf("seed %d: %+v omits a guest", seed, f)
			}
			for i, o := range outcomes {
				g := site.Guests[i]
				isDown := slices.Contains([]Fate{Halts, Pauses, Unreachable, StaysDown}, o.Fate)
				if isDown && g.hasLevel() && !o.Lost || o.Lost && (!g.hasLevel() || !strings.HasPrefix(o.Reason, "it ")) {
					t.Fatalf("seed %d: %+v for %+v", seed, o, g)
				}
				if o.Lost {
					lost[o.Guest] = true
				}
			}
		}
		hasLevel := slices.ContainsFunc(site.Guests, Guest.hasLevel)
		if verdict.Protected != (hasLevel && len(site.Hosts) > 1 && len(lost) == 0) || len(verdict.Risks) != len(lost) {
			t.Fatalf("seed %d: %+v, but the lost guests are %v", seed, verdict, lost)
		}
		var watch Watch
		if early, late := watch.Alarm(time.Unix(0, 0), verdict.Risks, false), watch.Alarm(time.Unix(0, 0).Add(Grace), verdict.Risks, false); early != "" ||
			(late != "") != (len(lost) > 0) {
			t.Fatalf("seed %d: the alarms %q and %q for the lost guests %v", seed, early, late, lost)
		}
		r.Shuffle(len(site.Hosts), reflect.Swapper(site.Hosts))
		r.Shuffle(len(site.Guests), reflect.Swapper(site.Guests))
		if again := site.Judge(); !reflect.DeepEqual(again, verdict) {
			t.Fatalf("seed %d: the verdict depends on the order: %+v, %+v", seed, verdict, again)
		}
		if verdict.Protected {
			protected++
		}
	}
	if protected < seeds/10 || protected > seeds*9/10 {
		t.Errorf("%d of %d sites are protected, which tests too little", protected, seeds)
	}
}

func TestAlarmSparesShortRisks(t *testing.T) {
	web, db := Outcome{Guest: "web", Reason: "it has a gap"}, Outcome{Guest: "db", Reason: "it is down"}
	var watch Watch
	now, text := time.Unix(0, 0), ""
	for i, step := range []struct {
		risks []Outcome
		want  string
	}{
		{[]Outcome{web}, ""}, {[]Outcome{db}, ""}, {[]Outcome{web}, ""}, {[]Outcome{web}, "web has a gap"},
		{[]Outcome{db, web}, "2 guests would not survive a single failure; db is down"}, {[]Outcome{db}, "db is down"}, {nil, ""}, {[]Outcome{db}, ""},
	} {
		if now, text = now.Add(Grace), watch.Alarm(now, step.risks, text != ""); text != step.want {
			t.Errorf("step %d: %q, want %q", i, text, step.want)
		}
	}
}

func TestSummaryLeavesLongCausesToTheRisks(t *testing.T) {
	cause := strings.Repeat("write /srv: ", 10) + "no space"
	for want, change := range map[string]func(*Guest){
		"web does not run": func(g *Guest) {
			g.Down = "it does not run: " + cause
			g.DownBrief = "it does not run"
		},
		"web would not work on b": func(g *Guest) {
			g.Covers = ha.LevelNone
			g.Gap = "it would not work on b: " + cause
			g.GapBrief = "it would not work on b"
		},
		"web does not run: no pool epoch": func(g *Guest) {
			g.Down = "it does not run: no pool epoch"
			g.DownBrief = "it does not run"
		},
	} {
		site := healthySite()
		change(&site.Guests[0])
		verdict := site.Judge()

		isLong := strings.HasSuffix(verdict.Risks[0].Reason, cause)
		if !strings.HasSuffix(verdict.Summary, want) || verdict.QuotesFirstRisk == isLong {
			t.Errorf("got %+v, want %q", verdict, want)
		}
	}
}
