package transport

import (
	"fmt"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

func TestPaths(t *testing.T) {
	for _, c := range []struct{ listen, heartbeatOnly, want string }{
		{"10.0.0.1:7440", "", "[{10.0.0.1:7440 false}]"},
		{":7440", "", "[{:7440 false}]"},
		{"10.0.0.1:7440, 10.1.0.1:7440", "10.1.0.1:7440", "[{10.0.0.1:7440 false} {10.1.0.1:7440 true}]"},
		{"[10.0.0.1:7440, '[fd00::1]:7440']", "", "[{10.0.0.1:7440 false} {[fd00::1]:7440 false}]"},
		{"[10.0.0.1:7440, 10.1.0.1]", "", "has no port"},
		{"10.0.0.1:7440,", "", "is not ADDR:PORT"},
		{"10.0.0.1:7440,10.0.0.1:7440", "", "listed twice"},
		{"10.0.0.1:7440,0.0.0.0:7441", "", "cannot be part of a list"},
		{strings.Repeat("a:1,", MaxPaths) + "a:1", "", "the limit is 8"},
		{"10.0.0.1:7440", "10.1.0.1:7440", "not one of this node's addresses"},
		{"10.0.0.1:7440", "10.0.0.1:7440", "replication needs one"},
	} {
		var list AddrList
		if err := yaml.Unmarshal([]byte(c.listen), &list); err != nil {
			t.Fatal(err)
		}
		paths, err := Paths(list, AddrList(c.heartbeatOnly))
		if got := fmt.Sprint(paths, err, list.Check()); !strings.Contains(got, c.want) || c.want[0] == '[' && got != c.want+" <nil> <nil>" {
			t.Errorf("%s with heartbeat-only %q: %s, want %s", c.listen, c.heartbeatOnly, got, c.want)
		}
	}
}
