package scheduler

import (
	"fmt"
	"slices"
	"time"
)

const (
	// Rest is how long a guest stays where it has come.
	Rest = 6 * time.Hour

	payback = 10 * time.Minute // in which a move has to bring what it costs
	margin  = 0.05             // of a threshold
	copied  = 100 << 20        // bytes a second, at which a move takes a processor of each host
)

// Load is processors and bytes of memory.
type Load struct{ CPU, Memory float64 }

// Thresholds are the parts of what a host has from which guests are to leave it.
type Thresholds struct {
	CPU, Memory float64
	Window      time.Duration // whose mean load counts
}

// Host is one of the two.
type Host struct {
	Name      string
	Has, Used Load
}

// BalanceGuest is one that runs.
type BalanceGuest struct {
	Name  string
	Host  int
	Takes Load
	Bytes float64   // that its move copies
	Moved time.Time // last, or it was tried
	Apart []string
	Held  string // why it stays, as the caller knows; empty: it need not
}

// Pair is all that is decided on.
type Pair struct {
	Hosts      [2]Host
	Guests     []BalanceGuest
	Thresholds Thresholds
}

// Advice is what to do.
type Advice struct {
	Guest  int // that is to move; -1: none
	Reason string
	After  [2]Host
	Stay   map[string]string // why, of guests of the fuller host
}

// Strain is above 1 if a host is above a threshold.
func (p Pair) Strain(h Host) float64 {
	return max(h.Used.CPU/h.Has.CPU/p.Thresholds.CPU, h.Used.Memory/h.Has.Memory/p.Thresholds.Memory)
}

// Decide finds the move that helps most.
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
