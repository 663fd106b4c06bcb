package placement

import (
	"strings"
	"testing"
)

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
			hosts: []Host{{Name: "a", Unfit: "it has no bridge br1"}, host("b", 8)}, guest: guest("new", "", "", 4), want: "b", reason: "a: it has no bridge br1",
		},
		"the only host for the replica": {
			hosts: equal, replicas: equal[:1], guest: guest("new", "", "", 4), want: "b", reason: "a: no other host could take its replica",
		},
		"no room for the replica": {
			hosts: []Host{host("a", 64), host("b", 8)}, replicas: []Host{host("a", 64), host("b", 8)}, guest: guest("new", "", "", 16), reason: "b: it would need 16384 MiB",
		},
	} {
		if got := ChooseOwner(c.hosts, c.replicas, c.guests, c.guest); got.Host != c.want || !strings.Contains(got.Reason, c.reason) {
			t.Errorf("%s: chose %q, want %q with %q: %s", name, got.Host, c.want, c.reason, got.Reason)
		}
	}
}
