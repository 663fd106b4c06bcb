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
type outcome struct{ moves, back, forbidden, above, imbalance, gigabytes float64 }

// simulateDay simulates 30 guests with daytime or nightly load and bursts, two thirds of which
// start on the first host. decide receives the mean load of the last ten minutes and of the last
// minute, and returns the guest to migrate, or -1.
func day(seed uint64, sum *outcome, decide func(mean, last Pair, now time.Time) int) {
	const guests, minutes, giga = 30, 24 * 60, 1 << 30
	random := rand.New(rand.NewPCG(seed, 1))
	p := Pair{Hosts: [2]Host{{Name: "a", Has: Load{16, 96 * giga}}, {Name: "b", Has: Load{16, 96 * giga}}}, Thresholds: Thresholds{0.8, 0.9, 10 * time.Minute}}
	var work [guests][minutes]float64
	for i := range guests {
		g := BalanceGuest{Name: fmt.Sprint(i), Host: i % 3 / 2, Takes: Load{Memory: float64(int(1)<<random.IntN(4)) * giga}}
		switch g.Bytes = g.Takes.Memory; i % 10 {
		case 0:
			g.Held = "it is pinned"
		case 1, 5:
			g.Bytes += 100 * giga // no replica, so its disks are copied too
		}
		if i == 3 {
			g.Apart = []string{"2"}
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
	seen := func(from, to int) Pair {
		q := p
		q.Guests = append([]BalanceGuest(nil), p.Guests...)
		for i := range q.Guests {
			g := &q.Guests[i]
			for _, cpu := range work[i][from:to] {
				g.Takes.CPU += cpu / float64(to-from)
			}
			q.Hosts[g.Host].Used.CPU += g.Takes.CPU
			q.Hosts[g.Host].Used.Memory += g.Takes.Memory
		}
		return q
	}
	for m := 10; m < minutes; m++ {
		now, last := time.Unix(int64(m)*60, 0), seen(m-1, m)
		sum.imbalance += 100 * math.Abs(last.Hosts[0].Used.CPU-last.Hosts[1].Used.CPU) / 16 / minutes
		if max(last.Strain(last.Hosts[0]), last.Strain(last.Hosts[1])) > 1 {
			sum.above++
		}
		if i := decide(seen(m-10, m), last, now); i >= 0 {
			g := &p.Guests[i]
			if now.Sub(g.Moved) < Rest {
				sum.back++
			}
			if g.Held != "" || i == 2 || i == 3 {
				sum.forbidden++
			}
			g.Host, g.Moved, sum.moves, sum.gigabytes = 1-g.Host, now, sum.moves+1, sum.gigabytes+g.Bytes/giga
		}
	}
}

// byCPU is a naive balancer: whenever a host is busy, it migrates the guest that evens out CPU load
// best.
func byCPU(p Pair) int {
	busiest := func(h [2]Host) float64 { return max(h[0].Used.CPU, h[1].Used.CPU) }
	best, least := -1, busiest(p.Hosts)
	for i, g := range p.Guests {
		if left := busiest(p.after(g)); left < least && busiest(p.Hosts) > 0.8*16 {
			best, least = i, left
		}
	}
	return best
}

func TestDay(t *testing.T) {
	const days = 20
	var nothing, cpu, calm, ours outcome
	for seed := range uint64(days) {
		day(seed, &nothing, func(_, _ Pair, _ time.Time) int { return -1 })
		day(seed, &cpu, func(_, last Pair, _ time.Time) int { return byCPU(last) })
		day(seed, &calm, func(mean, _ Pair, _ time.Time) int { return byCPU(mean) })
		day(seed, &ours, func(p, _ Pair, now time.Time) int {
			a := p.Decide(now)
			if a.Guest >= 0 && max(p.Strain(p.Hosts[0]), p.Strain(p.Hosts[1])) <= 1 {
				t.Errorf("day %d: a move below the thresholds", seed)
			}
			return a.Guest
		})
	}
	for name, o := range map[string]outcome{"nothing": nothing, "by CPU": cpu, "by mean": calm, "ours": ours} {
		t.Logf("%-8s a day: %.1f moves, %.1f to and fro, %.1f forbidden, %.0f GiB, %.0f minutes above a threshold, processors %.0f points apart", name, o.moves/days, o.back/days, o.forbidden/days, o.gigabytes/days, o.above/days, o.imbalance/days)
	}
	if ours.back+ours.forbidden > 0 || cpu.back == 0 || cpu.forbidden == 0 || ours.moves > cpu.moves/3 || ours.moves > calm.moves || ours.above > nothing.above/2 || ours.imbalance > nothing.imbalance {
		t.Errorf("ours %+v, by CPU %+v, nothing %+v", ours, cpu, nothing)
	}
}
