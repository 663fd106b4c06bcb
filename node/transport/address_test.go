package transport

import (
	"fmt"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"
)

func TestCheckAddr(t *testing.T) {
	for addr, wantText := range map[string]string{
		"192.168.1.10:7440": "", ":7440": "", "node-a:1": "", "[2001:db8::1]:7440": "",
		"[fe80::1%eth0]:7440": "", "shop.example:7440": "", "3com:7440": "", "a.b2.lan.:7440": "",
		"192,168,1,10:7440": "neither an address", "192.168.1.10/24:7440": "neither an address", "192.168.1.1O:7440": "neither an address",
		"192.168.1.300:7440": "neither an address", "\u200b192.168.1.10:7440": "neither an address", "“node-a:7440": "neither an address",
		"192.168.1.10":  "no port: write 192.168.1.10:7440",
		"192.168.1.10:": "no port: write 192.168.1.10:7440",
		"node-a":        "no port: write node-a:7440",
		"fe80::1":       "no port: write [fe80::1]:7440",
		"[fe80::1]":     "no port: write [fe80::1]:7440",
		"fe80::1:7440":  "in brackets before its port: write [fe80::1]:7440", "2001:db8::1:7441": "write [2001:db8::1]:7441", "2001:db8::1:22": "no port",
		"[fe80::1]:7440": "name the interface, as in fe80::1%eth0",
		"7440":           "not ADDR:PORT", ":": "not ADDR:PORT", "": "not ADDR:PORT",
		"node-a:0": "not ADDR:PORT", "node-a:x": "not ADDR:PORT", "node-a:70000": "not ADDR:PORT", "a:b:c": "not ADDR:PORT",
	} {
		err := CheckAddr(addr, NodePort)
		if (err == nil) != (wantText == "") || err != nil && !strings.Contains(err.Error(), wantText) {
			t.Errorf("%q: %v, want %q", addr, err, wantText)
		}
	}
}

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
