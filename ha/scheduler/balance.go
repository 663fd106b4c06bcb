package scheduler

import (
	"fmt"
	"math"
	"slices"
	"time"
)

const (
	// GuestCooldown is how long the balancer leaves a guest alone after a migration or an attempt.
	GuestCooldown = 6 * time.Hour

	paybackPeriod  = 10 * time.Minute // a migration's CPU cost is spread over this period and weighed against its gain
	minImprovement = 0.05             // minimum drop in the busier host's load that justifies a migration, as a fraction of the threshold
	copyRate       = 100 << 20        // assumed migration speed in bytes per second, at a cost of one CPU on each host
)

// CPUAndMemory is an amount of CPU, in processors, and of memory, in bytes.
type CPUAndMemory struct{ CPU, Memory float64 }

// LoadBalancingThresholds are the fractions of a host's capacity above which guests should be
// migrated away.
type LoadBalancingThresholds struct {
	CPU, Memory float64
	Window      time.Duration // the period over which load is averaged
}

// HostLoad is the capacity and usage of one of the two hosts.
type HostLoad struct {
	Name           string
	Capacity, Used CPUAndMemory
}

// LoadBalancingGuest is a running guest, as the load balancer sees it.
type LoadBalancingGuest struct {
	Name         string
	Host         int
	Usage        CPUAndMemory
	CopyBytes    float64   // how much a migration would copy
	LastMigrated time.Time // the last migration or attempt
	AntiAffinity []string
	PinReason    string // why the guest must not migrate, or "" if it may
}

// LoadBalancingInput is everything that a load balancing decision is based on.
type LoadBalancingInput struct {
	Hosts      [2]HostLoad
	Guests     []LoadBalancingGuest
	Thresholds LoadBalancingThresholds
}

// LoadBalancingAdvice is the load balancer's recommendation.
type LoadBalancingAdvice struct {
	Guest               int // index of the guest to migrate, or -1
	Reason              string
	HostsAfterMigration [2]HostLoad
	StayReasons         map[string]string // why each guest of the busier host stays, by name
}

// LoadToThresholdRatio returns the host's CPU or memory usage relative to its threshold, whichever
// is higher. A value above 1 means that the host exceeds a threshold.
func (p LoadBalancingInput) LoadToThresholdRatio(host HostLoad) float64 {
	return max(host.Used.CPU/host.Capacity.CPU/p.Thresholds.CPU, host.Used.Memory/host.Capacity.Memory/p.Thresholds.Memory)
}

// ChooseMigration returns the migration that lowers the busier host's load most, net of the
// migration's own cost. The advice names no guest if no migration is worthwhile.
func (p LoadBalancingInput) ChooseMigration(now time.Time) LoadBalancingAdvice {
	a, busier := LoadBalancingAdvice{Guest: -1, HostsAfterMigration: p.Hosts, StayReasons: map[string]string{}}, 0
	if p.LoadToThresholdRatio(p.Hosts[1]) > p.LoadToThresholdRatio(p.Hosts[0]) {
		busier = 1
	}
	host := p.Hosts[busier]
	if !(p.LoadToThresholdRatio(host) > 1) {
		a.Reason = belowThresholds
		return a
	}
	if i := slices.IndexFunc(p.Guests, func(g LoadBalancingGuest) bool { return now.Sub(g.LastMigrated) < p.Thresholds.Window }); i >= 0 {
		a.Reason = p.Guests[i].Name + " was migrated a moment ago, or an attempt was made: the load since then is not known yet"
		return a
	}
	best := p.LoadToThresholdRatio(host) - minImprovement
	a.Reason = host.Name + " is above a threshold, but none of its guests is worth migrating"
	if !slices.ContainsFunc(p.Guests, func(g LoadBalancingGuest) bool { return g.Host == busier }) {
		a.Reason = host.Name + " is above a threshold, but runs no guests"
	}
	for i, g := range p.Guests {
		if g.Host != busier {
			continue
		}
		after := p.hostsAfter(g)
		pressureAfter := max(p.LoadToThresholdRatio(after[0]), p.LoadToThresholdRatio(after[1]))
		withCost := p.pressureWithCost(g)
		switch why := p.stayReason(g, now); {
		case why != "":
			a.StayReasons[g.Name] = why
		case after[1-busier].Used.Memory > p.Thresholds.Memory*after[1-busier].Capacity.Memory:
			a.StayReasons[g.Name] = after[1-busier].Name + " would be short of memory"
		case pressureAfter >= p.LoadToThresholdRatio(host)-minImprovement:
			a.StayReasons[g.Name] = "the busier host would be no better off"
		case withCost >= p.LoadToThresholdRatio(host)-minImprovement:
			a.StayReasons[g.Name] = "migrating it would cost more than it gains"
		case withCost < best:
			best, a.Guest, a.HostsAfterMigration = withCost, i, after
			a.Reason = fmt.Sprintf("%s is above a threshold, and this migration balances the hosts best for its cost", host.Name)
		}
	}
	return a
}

func (p LoadBalancingInput) hostsAfter(g LoadBalancingGuest) [2]HostLoad {
	from, to := &p.Hosts[g.Host].Used, &p.Hosts[1-g.Host].Used
	*from = CPUAndMemory{max(0, from.CPU-g.Usage.CPU), max(0, from.Memory-g.Usage.Memory)}
	*to = CPUAndMemory{to.CPU + g.Usage.CPU, to.Memory + g.Usage.Memory}
	return p.Hosts
}

func (p LoadBalancingInput) stayReason(g LoadBalancingGuest, now time.Time) string {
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

// ChooseMigrationAmong returns the best migration within any of the pairs, which all include the
// busiest host of a cluster, and the index of its pair. If there is none, it explains that for the least loaded host.
func ChooseMigrationAmong(pairs []LoadBalancingInput, now time.Time) (index int, best LoadBalancingAdvice) {
	lowest, idlest := math.Inf(1), math.Inf(1)
	for i, p := range pairs {
		advice := p.ChooseMigration(now)
		if advice.Guest < 0 {
			load := min(p.LoadToThresholdRatio(p.Hosts[0]), p.LoadToThresholdRatio(p.Hosts[1]))
			if i == 0 || best.Guest < 0 && load < idlest {
				index, best, idlest = i, advice, load
			}
			continue
		}
		if pressure := p.pressureWithCost(p.Guests[advice.Guest]); pressure < lowest {
			index, best, lowest = i, advice, pressure
		}
	}
	if len(pairs) > 1 && best.Reason == belowThresholds {
		best.Reason = "all hosts are below their thresholds"
	}
	return index, best
}

const belowThresholds = "both hosts are below their thresholds"

// pressureWithCost returns the busier host's load after a guest's migration, plus the migration's own cost.
func (p LoadBalancingInput) pressureWithCost(g LoadBalancingGuest) float64 {
	after := p.hostsAfter(g)
	return max(p.LoadToThresholdRatio(after[0]), p.LoadToThresholdRatio(after[1])) + g.CopyBytes/copyRate/paybackPeriod.Seconds()/p.Hosts[g.Host].Capacity.CPU
}
