package cluster

import (
	"strings"
	"testing"
	"time"

	"vmctl/node/transport"
)

func TestPathChoice(t *testing.T) {
	now := time.Now()
	path := func(addr string, upFor time.Duration, heartbeatOnly bool) PathStatus {
		return PathStatus{Path: transport.Path{Addr: addr, HeartbeatOnly: heartbeatOnly}, Up: upFor > 0, Since: now.Add(-upFor), remote: addr}
	}
	for name, c := range map[string]struct {
		paths         []PathStatus
		control, bulk string
		leavesLAN     bool
	}{
		"both are up":                {[]PathStatus{path("direct", time.Hour, false), path("lan", time.Hour, false)}, "direct lan", "direct lan", true},
		"the cable is pulled":        {[]PathStatus{path("direct", 0, false), path("lan", time.Hour, false)}, "lan", "lan", false},
		"the cable is just back":     {[]PathStatus{path("direct", time.Second, false), path("lan", time.Hour, false)}, "direct lan", "direct lan", false},
		"neither is known to be up":  {[]PathStatus{path("direct", 0, false), path("lan", 0, false)}, "direct lan", "direct lan", false},
		"only a reserved path is up": {[]PathStatus{path("direct", 0, false), path("lan", time.Hour, true)}, "lan", "direct", false},
		"the LAN was reserved":       {[]PathStatus{path("lan", time.Hour, true), path("direct", time.Second, false)}, "lan direct", "direct", true},
	} {
		control, bulk := strings.Join(dialOrder(c.paths, false), " "), strings.Join(dialOrder(c.paths, true), " ")
		if leaves := hasBetterPath(c.paths, "lan", now); control != c.control || bulk != c.bulk || leaves != c.leavesLAN {
			t.Errorf("%s: control %q, bulk %q, replication leaves the LAN: %t", name, control, bulk, leaves)
		}
	}
}
