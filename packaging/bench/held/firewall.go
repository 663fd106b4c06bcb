package held

import (
	"context"
	"fmt"
	"time"

	"vmctl/packaging/bench/results"
	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
)

// The values of sample.Rules.
const noRules, fiftyRules = "none", "50 in each direction"

// ruleFlags returns the flags of `vm set` for a value of sample.Rules. Only the last inbound rule allows the requests.
func ruleFlags(rules string) (flags []string) {
	if rules == noRules {
		return []string{"--allow-in", "any", "--allow-out", "any"}
	}

	for i := range 49 {
		rule := fmt.Sprintf("tcp:%d@10.1.%d.0/24", 1000+7*i, i)
		flags = append(flags, "--allow-in", rule, "--allow-out", rule)
	}
	return append(flags, "--allow-in", "tcp:80", "--allow-out", "udp")
}

// measureFirewall measures one guest with and without rules, in turns.
func (k guestConfig) measureFirewall(ctx context.Context, t *testbed.Testbed, files lab.GuestBootFiles) error {
	if err := k.boot(ctx, t, files, false); err != nil {
		return err
	}

	for _, level := range levels[:2] {
		if err := protect(ctx, t, level); err != nil {
			return err
		}
		for i := range 2 * *rounds {
			s := sample{Level: level, Rules: []string{noRules, fiftyRules, fiftyRules, noRules}[i%4], Time: time.Now()}
			if err := measureRules(ctx, t, &s); err != nil {
				return err
			}
			if err := samples.Record(s); err != nil {
				return err
			}
		}
	}
	return nil
}

func measureRules(ctx context.Context, t *testbed.Testbed, s *sample) (err error) {
	if err := t.Set(ctx, ruleFlags(s.Rules)...); err != nil {
		return err
	}
	s.Rate, err = measureThroughput(ctx, t)
	if err != nil {
		return err
	}

	c, err := dial(ctx, t, lab.GuestAddr)
	if err != nil {
		return err
	}
	defer c.Close()
	waits, err := c.measureLatency()
	if err != nil {
		return err
	}
	s.Median = testbed.Median(waits)

	began := time.Now()
	received, err := c.fetch(fmt.Sprintf("/bytes?n=%d", bulkSize), nil)
	s.Bulk = float64(received) / 1e6 / time.Since(began).Seconds()
	return err
}

func firewallTable(all testbed.List[sample]) *results.Table {
	table := results.New("firewall", "protection", "rules", "samples", "latency (ms)", "8 clients (requests/s)", "relative to no rules", "download (MB/s)")
	table.KeyColumns = 2
	rate := func(s sample) float64 { return s.Rate }

	for _, level := range levels {
		with := func(rules string) testbed.List[sample] {
			return all.Where(func(s sample) bool { return s.Level == level && s.Rules == rules })
		}
		for _, rules := range []string{noRules, fiftyRules} {
			l := with(rules)
			if len(l) > 0 {
				table.Add(level, rules, len(l), results.Round(l.Median(latency), 2), results.Round(l.Median(rate), 0),
					results.Round(l.Median(rate)/with(noRules).Median(rate), 2), results.Round(l.Median(func(s sample) float64 { return s.Bulk }), 1))
			}
		}
	}
	return table
}
