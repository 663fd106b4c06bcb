package transport

import (
	"strings"
	"testing"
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
