package forecast

import (
	"strings"
	"testing"
)

func TestEtcdInTheVerdict(t *testing.T) {
	for name, c := range map[string]struct {
		hosts, members, silent string // one letter for each host
		isDown                 bool
		isProtected            bool
		says                   string // about etcd
	}{
		"three healthy hosts":    {hosts: "abc", members: "abc", isProtected: true},
		"a host without member":  {hosts: "abcd", members: "abc", silent: "d", isProtected: true},
		"an external etcd":       {hosts: "abcd", silent: "d", isProtected: true},
		"a pair that has grown":  {hosts: "ab", members: "a", isProtected: true},
		"one of five members":    {hosts: "abcdefg", members: "abcde", silent: "e", isProtected: true},
		"two of five members":    {hosts: "abcdefg", members: "abcde", silent: "de", says: "yet to replace d and e"},
		"one of three members":   {hosts: "abcd", members: "abd", silent: "d", says: "yet to replace d"},
		"a removed host":         {hosts: "abc", members: "abd", says: "yet to replace d"},
		"a member is missing":    {hosts: "abc", members: "ab", says: "runs only on a and b"},
		"most members":           {hosts: "abcde", members: "ade", silent: "de", says: "has no quorum"},
		"a lost external etcd":   {hosts: "abc", isDown: true, says: "has no quorum"},
		"the last two hosts":     {hosts: "abc", members: "abc", silent: "c", isProtected: true, says: "no host is left to replace c"},
		"the last two, and down": {hosts: "abcd", members: "acd", silent: "cd", isProtected: true},
	} {
		site := healthySite()
		site.HasWitness, site.Guests[0].Vote = true, Vote{Name: "w", IsWitness: true}
		site.Hosts, site.Etcd, site.IsEtcdDown = nil, strings.Split(c.members, ""), c.isDown
		for host := range strings.SplitSeq(c.hosts, "") {
			site.Hosts = append(site.Hosts, Host{Name: host, Silent: strings.Contains(c.silent, host)})
		}

		v := site.Judge()
		namesEtcd := strings.Contains(v.Summary, "etcd")
		if v.Protected != c.isProtected || namesEtcd != (c.says != "") || !strings.Contains(v.Summary, c.says) {
			t.Errorf("%s: protected %t: %s", name, v.Protected, v.Summary)
		}
	}
}
