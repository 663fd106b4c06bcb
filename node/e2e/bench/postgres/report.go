package main

import (
	"fmt"
	"strings"
	"time"

	"vmctl/node/e2e/bench/samples"
)

// postgresSample is the result of one power cut or, if Clients is set, of one throughput run. Times
// are in seconds.
type postgresSample struct {
	Level   string    `json:"level"`
	Time    time.Time `json:"time"`
	Away    float64   `json:"away"`   // downtime until the guest resumed, or the rebooted server responded
	Ended   int       `json:"ended"`  // number of broken connections
	Hang    float64   `json:"hang"`   // time from recovery until the last broken connection was reset
	Commit  float64   `json:"commit"` // time from recovery until all surviving connections had committed
	Locked  int       `json:"locked"`
	Commits int       `json:"commits"`           // commits acknowledged to clients
	Pgbench int       `json:"pgbench,omitempty"` // pgbench's share of Commits
	Lost    int       `json:"lost"`              // acknowledged commits that were lost
	Since   float64   `json:"since"`             // age of the oldest lost commit at the power cut
	Clients int       `json:"clients,omitempty"`
	TPS     float64   `json:"tps,omitempty"`
}

const head = `# PostgreSQL

A PostgreSQL server from Debian's packages runs in a protected guest. Four external clients (psql) commit continuously, each over one
connection, while the guest's host loses power. Command: ` + "`make bench-postgres`" + `. Everything runs on one machine with two CPUs.
Hosts are namespaces, and the guest is emulated (TCG, one vCPU). The guest has 4 GiB, and pgbench's 1.9 GiB of tables are in its page cache.
Times are in seconds. *Downtime* ends when the guest runs again or, with ` + "`restart`" + `, when the server answers. The time until a
connection is reset, and until a surviving connection commits again, counts from then.

| protection | power cuts | downtime, median | connections reset | time until reset, max | time until next commit, max | rows left locked | acknowledged commits lost | power cuts that lost commits | age of the oldest lost commit |
|---|---|---|---|---|---|---|---|---|---|
`

// report renders the samples as a Markdown page.
func report(all []postgresSample) string {
	var page strings.Builder
	page.WriteString(head)
	for _, level := range cutLevels {
		pick := func(value func(postgresSample) float64) []float64 {
			return samples.SelectValues(all, func(s postgresSample) bool { return s.Level == level && s.Clients == 0 }, value)
		}
		sum := func(value func(postgresSample) int) (sum int) {
			for _, n := range pick(func(s postgresSample) float64 { return float64(value(s)) }) {
				sum += int(n)
			}
			return sum
		}
		longest := func(value func(postgresSample) float64) float64 { return samples.Quantile(pick(value), 1) }
		downtimes := pick(func(s postgresSample) float64 { return s.Away })
		if len(downtimes) == 0 {
			continue
		}
		since := samples.SelectValues(all, func(s postgresSample) bool { return s.Level == level && s.Lost > 0 }, func(s postgresSample) float64 { return s.Since })
		span := "-"
		if len(since) > 0 {
			span = fmt.Sprintf("%.1f to %.1f", samples.Quantile(since, 0), samples.Quantile(since, 1))
		}
		fmt.Fprintf(&page, "| %s | %d | %.1f | %d | %.1f | %.1f | %d | %d of %d | %d | %s |\n", level, len(downtimes), samples.Median(downtimes),
			sum(func(s postgresSample) int { return s.Ended }), longest(func(s postgresSample) float64 { return s.Hang }), longest(func(s postgresSample) float64 { return s.Commit }),
			sum(func(s postgresSample) int { return s.Locked }), sum(func(s postgresSample) int { return s.Lost }), sum(func(s postgresSample) int { return s.Commits }), len(since), span)
	}
	page.WriteString("\nWith `restart` the server reboots and forgets all connections. psql then uses TCP keepalives, because a client that is waiting for a reply would otherwise hang forever.\n")
	if known := samples.SelectValues(all, func(s postgresSample) bool { return s.Pgbench > 0 }, func(s postgresSample) float64 { return float64(s.Pgbench) }); len(known) > 0 {
		fmt.Fprintf(&page, "In %d of the power cuts with `ft`, `pgbench` also ran with two connections and kept both; its commits are included.\n", len(known))
	}
	page.WriteString("\n" +
		"## Throughput\n" +
		"\n" +
		"`pgbench` runs alone for 15 s with its default transaction of seven round trips.\n" +
		"\n" +
		"| protection | clients | transactions/s |\n" +
		"|---|---|---|\n")
	for _, level := range levels {
		for _, n := range pgbenchClients {
			if tps := samples.SelectValues(all, func(s postgresSample) bool { return s.Level == level && s.Clients == n }, func(s postgresSample) float64 { return s.TPS }); len(tps) > 0 {
				fmt.Fprintf(&page, "| %s | %d | %.1f |\n", level, n, samples.Median(tps))
			}
		}
	}
	return page.String()
}
