package network

import (
	"fmt"
	"strings"
	"testing"
)

func TestParseService(t *testing.T) {
	type options struct {
		bridge, address, gateway, check string
		ports                           []int
		to                              []string
	}
	parse := func(change func(*options)) (VIPService, error) {
		w := options{"br0", "10.0.0.80/24", "10.0.0.1", "/health", []int{80, 443, 80}, []string{"10.0.0.81", "10.0.0.82"}}
		change(&w)
		return ParseVIPService(w.bridge, w.address, w.gateway, w.check, w.ports, w.to)
	}
	if s, err := parse(func(*options) {}); err != nil || fmt.Sprint(s.Backends) != "[10.0.0.81:80 10.0.0.82:80 10.0.0.81:443 10.0.0.82:443]" {
		t.Errorf("%+v, %v", s, err)
	}
	if s, err := parse(func(w *options) { w.gateway = "" }); err != nil || s.Gateway.IsValid() {
		t.Errorf("without a gateway: %+v, %v", s, err)
	}
	for want, change := range map[string]func(*options){
		`address "10.0.0.80"`:   func(w *options) { w.address = "10.0.0.80" },
		`address "10.0.0.0/24"`: func(w *options) { w.address = "10.0.0.0/24" },
		`address "fd00::1/64"`:  func(w *options) { w.address = "fd00::1/64" },
		`gateway "10.0.1.1"`:    func(w *options) { w.gateway = "10.0.1.1" },
		`to "10.0.0.80"`:        func(w *options) { w.to[1] = "10.0.0.80" },
		`to "10.0.0.81:80"`:     func(w *options) { w.to[0] = "10.0.0.81:80" },
		`check "health"`:        func(w *options) { w.check = "health" },
		`check "/a\r\nb"`:       func(w *options) { w.check = "/a\r\nb" },
		"port 65536":            func(w *options) { w.ports[0] = 65536 },
		"a port":                func(w *options) { w.ports = nil },
		"a bridge":              func(w *options) { w.bridge = "" },
		"32 at most":            func(w *options) { w.ports = make([]int, 17) },
	} {
		if _, err := parse(change); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", want, err)
		}
	}
}
