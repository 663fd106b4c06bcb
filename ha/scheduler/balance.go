package scheduler

import (
	"fmt"
	"slices"
	"time"
)

const (
	// GuestCooldown is how long the balancer leaves a guest alone after a migration or an attempt.
	GuestCooldown = 6 * time.Hour

	paybackPeriod  = 10 * time.Minute // a migration's CPU cost is spread over this period and weighed against its gain
	minImprovement = 0.05             // the least by which a migration must lower the busier host's load, as a fraction of the threshold
	copyRate       = 100 << 20        // bytes per second; a migration at this rate uses one CPU on each host
)

// Load is an amount of CPU, in processors, and of memory, in bytes.
type Load struct{ CPU, Memory float64 }

// Thresholds are the fractions of a host's capacity above which guests should be migrated away.
type Thresholds struct {
	CPU, Memory float64
	Window      time.Duration // the period over which load is averaged
}

// Host is the capacity and usage of one of the two hosts.
type Host struct {
	Name           string
	Capacity, Used Load
}

// BalanceGuest is a running guest, as the load balancer sees it.
type BalanceGuest struct {
	Name         string
	Host         int
	Usage        Load
	CopyBytes    float64   // how much a migration would copy
	LastMigrated time.Time // the last migration or attempt
	AntiAffinity []string
	PinReason    string // why the guest must not migrate, or "" if it may
}

// BalanceInput is everything that a load balancing decision is based on.
type BalanceInput struct {
	Hosts      [2]Host
	Guests     []BalanceGuest
	Thresholds Thresholds
}

// BalanceAdvice is the load balancer's recommendation.
type BalanceAdvice struct {
	Guest       int // index of the guest to migrate, or -1
	Reason      string
	After       [2]Host
	StayReasons map[string]string // why each guest of the busier host stays, by name
}

// Pressure returns the host's CPU or memory usage relative to its threshold, whichever is higher. A
// value above 1 means that the host exceeds a threshold.
func (p BalanceInput) Pressure(h Host) float64 {
	return max(h.Used.CPU/h.Capacity.CPU/p.Thresholds.CPU, h.Used.Memory/h.Capacity.Memory/p.Thresholds.Memory)
}

// Decide returns the migration that lowers the busier host's load most, net of the migration's own
// cost. The advice names no guest if no migration is worthwhile.
func (p BalanceInput) Decide(now time.Time) BalanceAdvice {
	a, busier := BalanceAdvice{Guest: -1, After: p.Hosts, StayReasons: map[string]string{}}, 0
	if p.Pressure(p.Hosts[1]) > p.Pressure(p.Hosts[0]) {
		busier = 1
	}
	host := p.Hosts[busier]
	if !(p.Pressure(host) > 1) {
		a.Reason = "both hosts are below their thresholds"
		return a
	}
	if i := slices.IndexFunc(p.Guests, func(g BalanceGuest) bool { return now.Sub(g.LastMigrated) < p.Thresholds.Window }); i >= 0 {
		a.Reason = p.Guests[i].Name + " was migrated a moment ago, or an attempt was made: the load since then is not known yet"
		return a
	}
	best := p.Pressure(host) - minImprovement
	a.Reason = host.Name + " is above a threshold, but none of its guests is worth migrating"
	for i, g := range p.Guests {
		if g.Host != busier {
			continue
		}
		after := p.hostsAfter(g)
		pressureAfter := max(p.Pressure(after[0]), p.Pressure(after[1]))
		cost := g.CopyBytes / copyRate / paybackPeriod.Seconds() / host.Capacity.CPU
		switch why := p.stayReason(g, now); {
		case why != "":
			a.StayReasons[g.Name] = why
		case after[1-busier].Used.Memory > p.Thresholds.Memory*after[1-busier].Capacity.Memory:
			a.StayReasons[g.Name] = "the other host would be short of memory"
		case pressureAfter >= p.Pressure(host)-minImprovement:
			a.StayReasons[g.Name] = "the busier host would be no better off"
		case pressureAfter+cost >= p.Pressure(host)-minImprovement:
			a.StayReasons[g.Name] = "migrating it would cost more than it gains"
		case pressureAfter+cost < best:
			best, a.Guest, a.After = pressureAfter+cost, i, after
			a.Reason = fmt.Sprintf("%s is above a threshold, and this migration balances the hosts best for its cost", host.Name)
		}
	}
	return a
}

func (p BalanceInput) hostsAfter(g BalanceGuest) [2]Host {
	from, to := &p.Hosts[g.Host].Used, &p.Hosts[1-g.Host].Used
	*from = Load{max(0, from.CPU-g.Usage.CPU), max(0, from.Memory-g.Usage.Memory)}
	*to = Load{to.CPU + g.Usage.CPU, to.Memory + g.Usage.Memory}
	return p.Hosts
}

func (p BalanceInput) stayReason(g BalanceGuest, now time.Time) string {
	if g.PinReason != "" {
		return g.PinReason
	}
	if now.Sub(g.LastMigrated) < GuestCooldown {
		return fmt.Sprintf("it was migrated within the last %.0f hours, or an attempt was made", GuestCooldown.Hours())
	}
	for _, other := range p.Guests {
		if other.Host != g.Host && (slices.Contains(g.AntiAffinity, other.Name) || slices.Contains(other.AntiAffinity, g.Name)) {
			return "it is kept apart from " + other.Name
		}
	}
	return ""
}
