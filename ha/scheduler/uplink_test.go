package scheduler

import (
	"math/rand/v2"
	"strings"
	"testing"
	"time"
)

// playUplinks samples two hosts' uplinks once a second. Each pattern has one character for each second:
// '_' is down. The guest starts on the first host. playUplinks returns the seconds at which it migrates.
func playUplinks(t *testing.T, patterns [2]string) (migrations []int) {
	var histories [2]UplinkHistory
	owner := 0
	for second := range len(patterns[0]) {
		states := [2]Uplinks{{}, {}}
		for host, pattern := range patterns {
			reason := ""
			if pattern[second] == '_' {
				reason = "eth0 has no carrier"
			}
			if state, notable := histories[host].Observe(time.Duration(second)*time.Second, reason); notable {
				states[host]["br0"] = state
			}
		}
		if BetterOnPeer([]string{"br0"}, states[owner], states[1-owner]) == "" {
			continue
		}
		if patterns[owner][second] != '_' || patterns[1-owner][second] == '_' {
			t.Fatalf("at second %d the guest gains nothing by leaving host %d: %q", second, owner, patterns)
		}
		owner, migrations = 1-owner, append(migrations, second)
	}
	return migrations
}

func TestUplinkScenarios(t *testing.T) {
	up := func(n int) string { return strings.Repeat("-", n) }
	down := func(n int) string { return strings.Repeat("_", n) }
	for name, c := range map[string]struct {
		owner, peer string
		first, want int // the second of the first migration, and how many there are
	}{
		"a pulled cable":                          {up(10) + down(90), up(100), 14, 1},
		"a renegotiation":                         {up(10) + down(3) + up(87), up(100), 0, 0},
		"the peer's cable":                        {up(100), up(10) + down(90), 0, 0},
		"a switch reboot":                         {up(10) + down(60) + up(30), up(10) + down(60) + up(30), 0, 0},
		"the peer's port returns first":           {up(10) + down(80) + up(10), up(10) + down(30) + up(60), 0, 0},
		"the owner's port never returns":          {up(10) + down(120), up(10) + down(30) + up(90), 100, 1},
		"a pulled cable after a switch reboot":    {down(20) + up(5) + down(75), down(20) + up(80), 29, 1},
		"a switch whose ports bounce as it boots": {down(30) + up(5) + down(30) + up(35), down(30) + up(7) + down(28) + up(35), 0, 0},
		"a brief flapping":                        {strings.Repeat("_--", 10) + up(70), up(100), 0, 0},
		"a link that keeps flapping is left once": {strings.Repeat("__-", 100), up(300), 30, 1},
		"a slowly flapping link":                  {strings.Repeat(down(10)+up(10), 15), up(300), 4, 1},
		"links that flap in turn":                 {strings.Repeat(down(10)+up(10), 15), strings.Repeat(up(10)+down(10), 15), 4, 1},
	} {
		got := playUplinks(t, [2]string{c.owner, c.peer})
		if len(got) != c.want || len(got) > 0 && got[0] != c.first {
			t.Errorf("%s: migrations at %v, want %d from second %d", name, got, c.want, c.first)
		}
	}
}

// TestRandomUplinks checks that guests do not bounce, however the links of both hosts behave.
func TestRandomUplinks(t *testing.T) {
	const seconds = 600
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 0))
		var patterns [2]string
		for host := range patterns {
			for longest := 1 + random.IntN(40); len(patterns[host]) < seconds; {
				patterns[host] += strings.Repeat("-", 1+random.IntN(longest)) + strings.Repeat("_", 1+random.IntN(longest))
			}
			patterns[host] = patterns[host][:seconds]
		}
		if got := playUplinks(t, patterns); len(got) > 2*flapOutages {
			t.Errorf("seed %d: migrations at %v", seed, got)
		}
	}
}

func TestUplinksOfSeveralBridges(t *testing.T) {
	lost, recovering := UplinkState{Lost: true, For: time.Minute}, UplinkState{Up: true, For: time.Second}
	bridges := []string{"lan", "tills"}
	for name, c := range map[string]struct {
		local, peer   Uplinks
		better, worse string
	}{
		"the peer has both":           {Uplinks{"tills": lost}, nil, "tills", ""},
		"each host lacks another":     {Uplinks{"tills": lost}, Uplinks{"lan": lost}, "", "lan"},
		"both lack one":               {Uplinks{"lan": lost, "tills": lost}, Uplinks{"tills": lost}, "lan", ""},
		"the peer has just recovered": {nil, Uplinks{"lan": recovering}, "", "lan"},
		"another guest's bridge":      {Uplinks{"dmz": lost}, Uplinks{"office": lost}, "", ""},
	} {
		if better, worse := BetterOnPeer(bridges, c.local, c.peer), WorseOnPeer(bridges, c.local, c.peer); better != c.better || worse != c.worse {
			t.Errorf("%s: better %q, worse %q", name, better, worse)
		}
	}
}
