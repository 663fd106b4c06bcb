package scheduler

import (
	"strings"
	"testing"
	"time"
)

func TestDecide(t *testing.T) {
	const giga = 1 << 30
	now := time.Unix(1e9, 0)
	for name, c := range map[string]struct {
		change     func(p *LoadBalancingInput, web *LoadBalancingGuest)
		moves      bool
		why, stays string
	}{
		"a busy host": {func(*LoadBalancingInput, *LoadBalancingGuest) {}, true, "a is above", ""},
		"short of memory": {func(p *LoadBalancingInput, web *LoadBalancingGuest) {
			p.Hosts[0].Used, web.Usage = CPUAndMemory{3, 62 * giga}, CPUAndMemory{0, 8 * giga}
		}, true, "a is above", ""},
		"at its threshold": {func(p *LoadBalancingInput, _ *LoadBalancingGuest) {
			p.Hosts[0].Used.CPU = 8
		}, false, "both hosts are below", ""},
		"both are busy": {func(p *LoadBalancingInput, _ *LoadBalancingGuest) {
			p.Hosts[1].Used.CPU = 7
		}, false, "none of its guests", "no better off"},
		"target lacks RAM": {func(p *LoadBalancingInput, _ *LoadBalancingGuest) {
			p.Hosts[1].Used.Memory = 56 * giga
		}, false, "none of its guests", "short of memory"},
		"no guests": {func(_ *LoadBalancingInput, web *LoadBalancingGuest) {
			web.Host = 1
		}, false, "a is above a threshold, but runs no guests", ""},
		"large disks": {func(_ *LoadBalancingInput, web *LoadBalancingGuest) {
			web.CopyBytes = 500 * giga
		}, false, "none of its guests", "cost more"},
		"pinned": {func(_ *LoadBalancingInput, web *LoadBalancingGuest) {
			web.PinReason = "it is pinned"
		}, false, "none of its guests", "pinned"},
		"anti-affinity": {func(_ *LoadBalancingInput, web *LoadBalancingGuest) {
			web.AntiAffinity = []string{"db"}
		}, false, "none of its guests", "apart from db"},
		"anti-affinity of the other guest": {func(p *LoadBalancingInput, _ *LoadBalancingGuest) {
			p.Guests[1].AntiAffinity = []string{"web"}
		}, false, "none of its guests", "apart from db"},
		"migrated today": {func(_ *LoadBalancingInput, web *LoadBalancingGuest) {
			web.LastMigrated = now.Add(-5 * time.Hour)
		}, false, "none of its guests", "last 6 hours"},
		"migrated yesterday": {func(_ *LoadBalancingInput, web *LoadBalancingGuest) {
			web.LastMigrated = now.Add(-GuestCooldown)
		}, true, "a is above", ""},
		"one at a time": {func(p *LoadBalancingInput, _ *LoadBalancingGuest) {
			p.Guests[1].LastMigrated = now.Add(-9 * time.Minute)
		}, false, "db was migrated a moment ago", ""},
	} {
		p := LoadBalancingInput{
			Hosts: [2]HostLoad{
				{"a", CPUAndMemory{10, 64 * giga}, CPUAndMemory{9.5, 20 * giga}},
				{"b", CPUAndMemory{10, 64 * giga}, CPUAndMemory{1, 20 * giga}},
			},
			Guests:     []LoadBalancingGuest{{Name: "web", Usage: CPUAndMemory{3, 4 * giga}, CopyBytes: 4 * giga}, {Name: "db", Host: 1}},
			Thresholds: LoadBalancingThresholds{0.8, 0.9, 10 * time.Minute},
		}
		c.change(&p, &p.Guests[0])
		a := p.ChooseMigration(now)
		if (a.Guest == 0) != c.moves || a.Guest > 0 || !strings.Contains(a.Reason, c.why) || !strings.Contains(a.StayReasons["web"], c.stays) {
			t.Errorf("%s: %+v", name, a)
		}
	}
}
