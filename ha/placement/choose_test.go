package placement

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
)

const gib = 1 << 30

func hostsOf(memory int64, names ...string) (hosts []Host) {
	for _, name := range names {
		hosts = append(hosts, Host{Name: name, Capacity: Resources{Memory: memory, CPUs: 64}})
	}
	return hosts
}

func guestOf(name, owner, replica string, memory int64) Guest {
	return Guest{UUID: name, Name: name, Owner: owner, Replica: replica, Uses: Resources{Memory: memory, Tmpfs: memory, CPUs: 1}}
}

func TestNeedCountsOneFailure(t *testing.T) {
	guests := []Guest{guestOf("own", "a", "b", 1*gib), guestOf("x", "b", "a", 2*gib), guestOf("y", "c", "a", 4*gib)}
	if need := Need(guests, "a"); need.Memory != 5*gib {
		t.Errorf("with disk replicas, a needs %d GiB, want 5", need.Memory/gib)
	}
	guests[1].Resident = true
	if need := Need(guests, "a"); need.Memory != 7*gib {
		t.Errorf("with a replica of memory, a needs %d GiB, want 7", need.Memory/gib)
	}
}

func TestGuestsOfOneHostSpread(t *testing.T) {
	hosts, replicas := hostsOf(256*gib, "a", "b", "c", "d"), map[string]int{}
	var guests []Guest
	for i := range 6 {
		g := guestOf(fmt.Sprint(i), "a", "", gib)
		g.Replica = Choose(hosts, guests, g).Host
		guests = append(guests, g)
		replicas[g.Replica]++
	}
	if replicas["b"] != 2 || replicas["c"] != 2 || replicas["d"] != 2 {
		t.Errorf("the replicas are at %v", replicas)
	}
}

func TestAntiAffinityOutranksLoad(t *testing.T) {
	hosts := hostsOf(64*gib, "b", "c")
	hosts[1].Load = 0.9
	other := guestOf("dns2", "b", "", gib)
	other.ApartFrom = []string{"dns1"}
	if choice := Choose(hosts, []Guest{other}, guestOf("dns1", "a", "", gib)); choice.Host != "c" {
		t.Errorf("chose %+v", choice)
	}
	if choice := Choose(hosts, nil, guestOf("dns1", "a", "", gib)); choice.Host != "b" {
		t.Errorf("without anti-affinity, chose %+v", choice)
	}
}

func TestRefusalExplainsEachHost(t *testing.T) {
	hosts := hostsOf(4*gib, "a", "b", "c")
	hosts[1].Unfit = "it has no bridge br1"
	choice := Choose(hosts, nil, guestOf("db", "a", "", 8*gib))
	if choice.Host != "" || !strings.Contains(choice.Reason, "b: it has no bridge br1") || !strings.Contains(choice.Reason, "c: it would need 8192 MiB") {
		t.Errorf("got %+v", choice)
	}
}

// TestAnyOneHostMayFail places random guests, and then adds up what each host holds after each failure.
func TestAnyOneHostMayFail(t *testing.T) {
	const capacity = 64 * gib
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		hosts := hostsOf(capacity, strings.Split("abcdefgh", "")[:3+random.IntN(6)]...)
		var guests []Guest
		for i := range 80 {
			g := guestOf(fmt.Sprint(i), hosts[random.IntN(len(hosts))].Name, "", (1+random.Int64N(16))*gib)
			g.Resident = random.IntN(2) == 0
			if g.Replica = Choose(hosts, guests, g).Host; g.Replica != "" && Need(append(guests, g), g.Owner).Memory <= capacity {
				guests = append(guests, g)
			}
		}
		if len(guests) < len(hosts) {
			t.Fatalf("seed %d: only %d guests were placed", seed, len(guests))
		}
		for _, failed := range hosts {
			used := map[string]int64{}
			for _, g := range guests {
				if used[g.Owner] += g.Uses.Memory; g.Resident || g.Owner == failed.Name {
					used[g.Replica] += g.Uses.Memory
				}
			}
			for host, bytes := range used {
				if host != failed.Name && bytes > capacity {
					t.Fatalf("seed %d: %s needs %d GiB after the failure of %s", seed, host, bytes/gib, failed.Name)
				}
			}
		}
	}
}

func TestChooseOwner(t *testing.T) {
	const gib = 1 << 30
	host := func(name string, memory int64) Host {
		return Host{Name: name, Capacity: Resources{Memory: memory * gib}}
	}
	guest := func(name, owner, replica string, memory int64) Guest {
		return Guest{UUID: name, Name: name, Owner: owner, Replica: replica, Uses: Resources{Memory: memory * gib}}
	}
	equal := []Host{host("a", 64), host("b", 64), host("c", 64)}
	apart := guest("new", "", "", 1)
	apart.ApartFrom = []string{"twin"}
	for name, c := range map[string]struct {
		hosts, replicas []Host
		guests          []Guest
		guest           Guest
		want, reason    string
	}{
		"the first of equal hosts": {hosts: equal, guest: guest("new", "", "", 4), want: "a", reason: "first of 3"},
		"the host with the fewest guests": {
			hosts: equal, guests: []Guest{guest("x", "a", "", 1), guest("y", "b", "", 1)}, guest: guest("new", "", "", 1), want: "c",
		},
		"room for a failover counts as used": {
			hosts: equal, guests: []Guest{guest("x", "a", "b", 32), guest("y", "c", "", 1), guest("z", "c", "", 1)}, guest: guest("new", "", "", 4), want: "c",
		},
		"a busy host": {hosts: []Host{{Name: "a", Load: 0.6}, {Name: "b", Load: 0.1}}, guest: guest("new", "", "", 1), want: "b"},
		"anti-affinity comes before load": {
			hosts: equal[:2], guests: []Guest{guest("twin", "a", "", 1), guest("big", "b", "", 40)}, guest: apart, want: "b",
		},
		"an unfit host": {
			hosts: []Host{{Name: "a", Unfit: "it has no bridge br1"}, host("b", 8)}, guest: guest("new", "", "", 4),
			want: "b", reason: "a: it has no bridge br1",
		},
		"the only host for the replica": {
			hosts: equal, replicas: equal[:1], guest: guest("new", "", "", 4), want: "b", reason: "a: no other host could take its replica",
		},
		"no room for the replica": {
			hosts: []Host{host("a", 64), host("b", 8)}, replicas: []Host{host("a", 64), host("b", 8)}, guest: guest("new", "", "", 16),
			reason: "b: it would need 16384 MiB",
		},
	} {
		if got := ChooseOwner(c.hosts, c.replicas, c.guests, c.guest); got.Host != c.want || !strings.Contains(got.Reason, c.reason) {
			t.Errorf("%s: chose %q, want %q with %q: %s", name, got.Host, c.want, c.reason, got.Reason)
		}
	}
}
