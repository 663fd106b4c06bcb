package registry

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/records"
)

func TestPlanMembers(t *testing.T) {
	type durations = map[string]time.Duration
	for name, c := range map[string]struct {
		hosts, members, learner string // one letter for each node; a leads
		silence, broken         durations
		failures                map[string]int
		want                    memberChange
	}{
		"two hosts keep one member":             {hosts: "ab", members: "a"},
		"three hosts need three":                {hosts: "abc", members: "a", want: memberChange{add: "b"}},
		"a host whose member failed comes last": {hosts: "abcd", members: "a", failures: map[string]int{"b": 1}, want: memberChange{add: "c"}},
		"one learner at a time":                 {hosts: "abc", members: "ab", learner: "b"},
		"seven hosts need five":                 {hosts: "abcdefg", members: "abc", silence: durations{"d": time.Second}, want: memberChange{add: "e"}},
		"a rebooting host keeps its member":     {hosts: "abcd", members: "abc", silence: durations{"b": time.Minute}},
		"a lost host loses it":                  {hosts: "abcd", members: "abc", silence: durations{"b": time.Hour}, want: memberChange{remove: "b"}},
		"unless no host could replace it":       {hosts: "abc", members: "abc", silence: durations{"b": time.Hour}},
		"five members can spare one":            {hosts: "abcdefg", members: "abcde", silence: durations{"b": time.Hour, "f": 1, "g": 1}},
		"but not two, so they shrink": {
			hosts: "abcdefg", members: "abcde", silence: durations{"b": time.Hour, "c": 1, "f": 1, "g": 1}, want: memberChange{remove: "b"},
		},
		"a removed host loses it":               {hosts: "acd", members: "abc", want: memberChange{remove: "b"}},
		"a damaged member is replaced":          {hosts: "abc", members: "abc", broken: durations{"c": time.Hour}, want: memberChange{remove: "c"}},
		"a surplus is taken from a silent host": {hosts: "abcdef", members: "abcde", silence: durations{"d": time.Second}, want: memberChange{remove: "d"}},
	} {
		silence := func(node string) time.Duration { return c.silence[node] }
		broken := func(node string) time.Duration { return c.broken[node] }
		got := planMembers(rosterOf(c.hosts, c.members, c.learner), "a", c.failures, silence, broken)
		if got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}

func TestHasQuorumWithout(t *testing.T) {
	for _, c := range []struct {
		members, learner, silent, removed string
		want                              bool
	}{
		{members: "abc", removed: "b", want: true},
		{members: "abc", silent: "c", removed: "b"},
		{members: "abc", silent: "c", removed: "d", want: true},
		{members: "abcde", silent: "c", removed: "b", want: true},
		{members: "a", removed: "a"},
		{members: "ab", learner: "b", removed: "a"},
	} {
		silence := func(node string) time.Duration { return time.Duration(strings.Count(c.silent, node)) }
		if got := HasQuorumWithout(rosterOf("abcde", c.members, c.learner), c.removed, silence); got != c.want {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}

// rosterOf returns a roster whose nodes have one letter each.
func rosterOf(hosts, members, learner string) *records.Roster {
	roster := &records.Roster{ReprotectAfter: 5 * time.Minute}
	for _, node := range strings.Split(hosts, "") {
		roster.Members = append(roster.Members, records.RosterMember{Name: node})
	}
	for _, node := range strings.Split(members, "") {
		roster.Etcd = append(roster.Etcd, records.EtcdMember{Node: node, Learner: node == learner})
	}
	return roster
}
