package network

import (
	"fmt"
	"strings"
	"testing"
)

func TestSpreadParse(t *testing.T) {
	type words struct {
		bridge, address, gateway, check string
		ports                           []int
		to                              []string
	}
	parse := func(change func(*words)) (Service, error) {
		w := words{"br0", "10.0.0.80/24", "10.0.0.1", "/health", []int{80, 443, 80}, []string{"10.0.0.81", "10.0.0.82"}}
		change(&w)
		return Parse(w.bridge, w.address, w.gateway, w.check, w.ports, w.to)
	}
	if s, err := parse(func(*words) {}); err != nil || fmt.Sprint(s.Instances) != "[10.0.0.81:80 10.0.0.82:80 10.0.0.81:443 10.0.0.82:443]" {
		t.Errorf("%+v, %v", s, err)
	}
	if s, err := parse(func(w *words) { w.gateway = "" }); err != nil || s.Gateway.IsValid() {
		t.Errorf("without a gateway: %+v, %v", s, err)
	}
	for say, change := range map[string]func(*words){
		`address "10.0.0.80"`:   func(w *words) { w.address = "10.0.0.80" },
		`address "10.0.0.0/24"`: func(w *words) { w.address = "10.0.0.0/24" },
		`address "fd00::1/64"`:  func(w *words) { w.address = "fd00::1/64" },
		`gateway "10.0.1.1"`:    func(w *words) { w.gateway = "10.0.1.1" },
		`to "10.0.0.80"`:        func(w *words) { w.to[1] = "10.0.0.80" },
		`to "10.0.0.81:80"`:     func(w *words) { w.to[0] = "10.0.0.81:80" },
		`check "health"`:        func(w *words) { w.check = "health" },
		`check "/a\r\nb"`:       func(w *words) { w.check = "/a\r\nb" },
		"port 65536":            func(w *words) { w.ports[0] = 65536 },
		"a port":                func(w *words) { w.ports = nil },
		"a bridge":              func(w *words) { w.bridge = "" },
		"32 at most":            func(w *words) { w.ports = make([]int, 17) },
	} {
		if _, err := parse(change); err == nil || !strings.Contains(err.Error(), say) {
			t.Errorf("%s: %v", say, err)
		}
	}
}
