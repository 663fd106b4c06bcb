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
		want                    memberChange
	}{
		"two hosts keep one member":             {hosts: "ab", members: "a"},
		"three hosts need three":                {hosts: "abc", members: "a", want: memberChange{add: "b"}},
		"one learner at a time":                 {hosts: "abc", members: "ab", learner: "b"},
		"seven hosts need five":                 {hosts: "abcdefg", members: "abc", silence: durations{"d": time.Second}, want: memberChange{add: "e"}},
		"a rebooting host keeps its member":     {hosts: "abcd", members: "abc", silence: durations{"b": time.Minute}},
		"a lost host loses it":                  {hosts: "abcd", members: "abc", silence: durations{"b": time.Hour}, want: memberChange{remove: "b"}},
		"unless no host could replace it":       {hosts: "abc", members: "abc", silence: durations{"b": time.Hour}},
		"a removed host loses it":               {hosts: "acd", members: "abc", want: memberChange{remove: "b"}},
		"a damaged member is replaced":          {hosts: "abc", members: "abc", broken: durations{"c": time.Hour}, want: memberChange{remove: "c"}},
		"a surplus is taken from a silent host": {hosts: "abcdef", members: "abcde", silence: durations{"d": time.Second}, want: memberChange{remove: "d"}},
	} {
		roster := &records.Roster{ReprotectAfter: 5 * time.Minute}
		for _, node := range strings.Split(c.hosts, "") {
			roster.Members = append(roster.Members, records.RosterMember{Name: node})
		}
		for _, node := range strings.Split(c.members, "") {
			roster.Etcd = append(roster.Etcd, records.EtcdMember{Node: node, Learner: node == c.learner})
		}
		got := planMembers(roster, "a", func(node string) time.Duration { return c.silence[node] }, func(node string) time.Duration { return c.broken[node] })
		if got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}
