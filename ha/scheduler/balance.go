package scheduler

import (
	"fmt"
	"slices"
	"time"
)

const (
	// GuestCooldown is how long the balancer leaves a guest alone after a migration or an attempt.
	Rest = 6 * time.Hour

	payback = 10 * time.Minute // a migration must repay its cost within this time
	margin  = 0.05             // as a fraction of a threshold
	copied  = 100 << 20        // bytes per second; a migration at this rate uses one CPU on each host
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
	Name      string
	Has, Used Load
}

// BalanceGuest is a running guest, as the load balancer sees it.
type BalanceGuest struct {
	Name  string
	Host  int
	Takes Load
	Bytes float64   // how much a migration would copy
	Moved time.Time // the last migration or attempt
	Apart []string
	Held  string // the caller's reason why it must not migrate, or ""
}

// BalanceInput is everything that a load balancing decision is based on.
type Pair struct {
	Hosts      [2]Host
	Guests     []BalanceGuest
	Thresholds Thresholds
}

// BalanceAdvice is the load balancer's recommendation.
type Advice struct {
	Guest  int // index of the guest to migrate, or -1
	Reason string
	After  [2]Host
	Stay   map[string]string // why each guest of the busier host stays, by name
}

// Pressure returns the host's CPU or memory usage relative to its threshold, whichever is higher. A
// value above 1 means that the host exceeds a threshold.
func (p Pair) Strain(h Host) float64 {
	return max(h.Used.CPU/h.Has.CPU/p.Thresholds.CPU, h.Used.Memory/h.Has.Memory/p.Thresholds.Memory)
}

// Decide returns the migration that reduces pressure most, net of its cost, if any is worthwhile.
func (p Pair) Decide(now time.Time) Advice {
	a, full := Advice{Guest: -1, After: p.Hosts, Stay: map[string]string{}}, 0
	if p.Strain(p.Hosts[1]) > p.Strain(p.Hosts[0]) {
		full = 1
	}
	host := p.Hosts[full]
	if !(p.Strain(host) > 1) {
		a.Reason = "both hosts are below their thresholds"
		return a
	}
	if i := slices.IndexFunc(p.Guests, func(g BalanceGuest) bool { return now.Sub(g.Moved) < p.Thresholds.Window }); i >= 0 {
		a.Reason = p.Guests[i].Name + " was moved a moment ago, or that was tried: the load since is not known yet"
		return a
	}
	best := p.Strain(host) - margin
	a.Reason = host.Name + " is above a threshold, but none of its guests is worth a move"
	for i, g := range p.Guests {
		if g.Host != full {
			continue
		}
		after := p.after(g)
		left := max(p.Strain(after[0]), p.Strain(after[1]))
		cost := g.Bytes / copied / payback.Seconds() / host.Has.CPU
		switch why := p.holds(g, now); {
		case why != "":
			a.Stay[g.Name] = why
		case after[1-full].Used.Memory > p.Thresholds.Memory*after[1-full].Has.Memory:
			a.Stay[g.Name] = "the other host would be short of memory"
		case left >= p.Strain(host)-margin:
			a.Stay[g.Name] = "the fuller host would be no better off"
		case left+cost >= p.Strain(host)-margin:
			a.Stay[g.Name] = "its move would cost more than it brings"
		case left+cost < best:
			best, a.Guest, a.After = left+cost, i, after
			a.Reason = fmt.Sprintf("%s is above a threshold, and this evens the hosts out most for what it costs", host.Name)
		}
	}
	return a
}

func (p Pair) after(g BalanceGuest) [2]Host {
	from, to := &p.Hosts[g.Host].Used, &p.Hosts[1-g.Host].Used
	*from = Load{max(0, from.CPU-g.Takes.CPU), max(0, from.Memory-g.Takes.Memory)}
	*to = Load{to.CPU + g.Takes.CPU, to.Memory + g.Takes.Memory}
	return p.Hosts
}

func (p Pair) holds(g BalanceGuest, now time.Time) string {
	if g.Held != "" {
		return g.Held
	}
	if now.Sub(g.Moved) < Rest {
		return fmt.Sprintf("it was moved within the last %.0f hours, or that was tried", Rest.Hours())
	}
	for _, other := range p.Guests {
		if other.Host != g.Host && (slices.Contains(g.Apart, other.Name) || slices.Contains(other.Apart, g.Name)) {
			return "it is kept apart from " + other.Name
		}
	}
	return ""
}
