//go:build !race

package scheduler

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"time"
)

// outcome holds the totals of one or more simulated days.
type outcome struct{ moves, bounces, forbidden, above, imbalance, gigabytes float64 }

// simulateDay simulates one day of 30 guests, two thirds of which start on the first host. The
// guests have daytime or nightly load, and bursts. decide receives the mean load of the last ten
// minutes and of the last minute, and returns the guest to migrate, or -1.
func simulateDay(seed uint64, sum *outcome, decide func(mean, last LoadBalancingInput, now time.Time) int) {
	const guests, minutes, giga = 30, 24 * 60, 1 << 30
	random := rand.New(rand.NewPCG(seed, 1))
	p := LoadBalancingInput{
		Hosts:      [2]HostLoad{{Name: "a", Capacity: CPUAndMemory{16, 96 * giga}}, {Name: "b", Capacity: CPUAndMemory{16, 96 * giga}}},
		Thresholds: LoadBalancingThresholds{0.8, 0.9, 10 * time.Minute},
	}
	var work [guests][minutes]float64
	for i := range guests {
		g := LoadBalancingGuest{Name: fmt.Sprint(i), Host: i % 3 / 2, Usage: CPUAndMemory{Memory: float64(int(1)<<random.IntN(4)) * giga}}
		switch g.CopyBytes = g.Usage.Memory; i % 10 {
		case 0:
			g.PinReason = "it is pinned"
		case 1, 5:
			g.CopyBytes += 100 * giga // no replica, so its disks are copied too
		}
		if i == 3 {
			g.AntiAffinity = []string{"2"}
		}
		p.Guests = append(p.Guests, g)
		size, peak, burst := 0.2+1.4*random.Float64(), []float64{11, 14, 13, 2}[i%4]*60, 0
		for m := range minutes {
			if burst--; random.IntN(300) == 0 {
				burst = 1 + random.IntN(8)
			}
			if work[i][m] = size * (0.1 + math.Exp(-math.Pow((float64(m)-peak)/240, 2))) * (0.7 + 0.6*random.Float64()); burst > 0 {
				work[i][m] += 2
			}
		}
	}
	meanLoad := func(from, to int) LoadBalancingInput {
		q := p
		q.Guests = append([]LoadBalancingGuest(nil), p.Guests...)
		for i := range q.Guests {
			g := &q.Guests[i]
			for _, cpu := range work[i][from:to] {
				g.Usage.CPU += cpu / float64(to-from)
			}
			q.Hosts[g.Host].Used.CPU += g.Usage.CPU
			q.Hosts[g.Host].Used.Memory += g.Usage.Memory
		}
		return q
	}
	for m := 10; m < minutes; m++ {
		now, last := time.Unix(int64(m)*60, 0), meanLoad(m-1, m)
		sum.imbalance += 100 * math.Abs(last.Hosts[0].Used.CPU-last.Hosts[1].Used.CPU) / 16 / minutes
		if max(last.LoadToThresholdRatio(last.Hosts[0]), last.LoadToThresholdRatio(last.Hosts[1])) > 1 {
			sum.above++
		}
		if i := decide(meanLoad(m-10, m), last, now); i >= 0 {
			g := &p.Guests[i]
			if now.Sub(g.LastMigrated) < GuestCooldown {
				sum.bounces++
			}
			if g.PinReason != "" || i == 2 || i == 3 {
				sum.forbidden++
			}
			g.Host, g.LastMigrated, sum.moves, sum.gigabytes = 1-g.Host, now, sum.moves+1, sum.gigabytes+g.CopyBytes/giga
		}
	}
}

// byCPU is a naive balancer: whenever a host is busy, it migrates the guest that evens out CPU load
// best.
func byCPU(p LoadBalancingInput) int {
	busiest := func(h [2]HostLoad) float64 { return max(h[0].Used.CPU, h[1].Used.CPU) }
	best, least := -1, busiest(p.Hosts)
	for i, g := range p.Guests {
		if left := busiest(p.hostsAfter(g)); left < least && busiest(p.Hosts) > 0.8*16 {
			best, least = i, left
		}
	}
	return best
}

func TestBalanceOverADay(t *testing.T) {
	const days = 20
	var nothing, cpu, byMean, ours outcome
	for seed := range uint64(days) {
		simulateDay(seed, &nothing, func(_, _ LoadBalancingInput, _ time.Time) int { return -1 })
		simulateDay(seed, &cpu, func(_, last LoadBalancingInput, _ time.Time) int { return byCPU(last) })
		simulateDay(seed, &byMean, func(mean, _ LoadBalancingInput, _ time.Time) int { return byCPU(mean) })
		simulateDay(seed, &ours, func(p, _ LoadBalancingInput, now time.Time) int {
			a := p.ChooseMigration(now)
			if a.Guest >= 0 && max(p.LoadToThresholdRatio(p.Hosts[0]), p.LoadToThresholdRatio(p.Hosts[1])) <= 1 {
				t.Errorf("day %d: a migration below the thresholds", seed)
			}
			return a.Guest
		})
	}
	for name, o := range map[string]outcome{"nothing": nothing, "by CPU": cpu, "by mean": byMean, "ours": ours} {
		t.Logf("%-8s per day: %.1f migrations, %.1f reversed, %.1f forbidden, %.0f GiB, %.0f minutes above a threshold, CPU imbalance %.0f points",
			name, o.moves/days, o.bounces/days, o.forbidden/days, o.gigabytes/days, o.above/days, o.imbalance/days)
	}
	if ours.bounces+ours.forbidden > 0 || cpu.bounces == 0 || cpu.forbidden == 0 ||
		ours.moves > cpu.moves/3 || ours.moves > byMean.moves || ours.above > nothing.above/2 || ours.imbalance > nothing.imbalance {
		t.Errorf("ours %+v, by CPU %+v, nothing %+v", ours, cpu, nothing)
	}
}
