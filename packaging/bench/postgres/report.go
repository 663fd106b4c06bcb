package main

import (
	"fmt"
	"math"
	"strings"
	"time"

	"vmctl/packaging/bench/samples"
)

// postgresSample is the result of one power cut or, if Clients is set, of one throughput run. Times
// are in seconds.
type postgresSample struct {
	Level     string    `json:"level"`
	Time      time.Time `json:"time"`
	Away      float64   `json:"away"`   // downtime until the guest resumed, or the rebooted server responded
	Ended     int       `json:"ended"`  // number of broken connections
	Hang      float64   `json:"hang"`   // time from recovery until the last broken connection was reset
	Commit    float64   `json:"commit"` // time from recovery until all surviving connections had committed
	Locked    int       `json:"locked"`
	Commits   int       `json:"commits"`           // commits acknowledged to clients
	Pgbench   int       `json:"pgbench,omitempty"` // pgbench's share of Commits
	Lost      int       `json:"lost"`              // acknowledged commits that were lost
	Since     float64   `json:"since"`             // age of the oldest lost commit at the power cut
	Partition bool      `json:"partition,omitempty"`
	Frames    int       `json:"frames,omitempty"` // sent by the old copy after a partition
	Version   string    `json:"version,omitempty"`
	Link      int       `json:"link,omitempty"` // Mbit/s
	Clients   int       `json:"clients,omitempty"`
	TPS       float64   `json:"tps,omitempty"`
}

const head = `# PostgreSQL

A PostgreSQL server from Debian's packages runs in a protected guest. Four external clients (psql) commit continuously, each over one
connection, while the guest's host loses power, or is cut off from its peer and the witness but not from the clients. With ` + "`ft`" + ` the guest
has ` + "`--fast-failover`" + `. Command: ` + "`make bench-postgres`" + `. Everything runs on one machine with two CPUs. Hosts are namespaces, and the guest
is emulated (TCG, one vCPU). It is created with ` + "`ft`" + `, has 4 GiB and a guest agent, and pgbench's 1.9 GiB of tables are in its page cache.
Times are in seconds. *Downtime* ends when the guest runs again or, with ` + "`restart`" + `, when the server answers. The time until a
connection is reset, and until a surviving connection commits again, counts from then.

| protection | faults | downtime, median | connections reset | time until reset, max | time until next commit, max | rows left locked | acknowledged commits lost | faults that lost commits | age of the oldest lost commit |
|---|---|---|---|---|---|---|---|---|---|
`

// report renders the samples as a Markdown page.
func report(all []postgresSample) string {
	var page strings.Builder
	page.WriteString(head)
	for _, f := range faults {
		level, kind := f.level, "power cuts"
		if f.partition {
			kind = "partitions"
		}
		pick := func(value func(postgresSample) float64) []float64 {
			return samples.SelectValues(all, func(s postgresSample) bool { return s.Level == level && s.Partition == f.partition && s.Clients == 0 }, value)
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
		since := samples.SelectValues(all, func(s postgresSample) bool { return s.Level == level && s.Partition == f.partition && s.Lost > 0 }, func(s postgresSample) float64 { return s.Since })
		span := "-"
		if len(since) > 0 {
			span = fmt.Sprintf("%.1f to %.1f", samples.Quantile(since, 0), samples.Quantile(since, 1))
		}
		fmt.Fprintf(&page, "| %s | %d %s | %.2f | %d | %.1f | %.1f | %d | %d of %d | %d | %s |\n", level, len(downtimes), kind, samples.Median(downtimes),
			sum(func(s postgresSample) int { return s.Ended }), longest(func(s postgresSample) float64 { return s.Hang }), longest(func(s postgresSample) float64 { return s.Commit }),
			sum(func(s postgresSample) int { return s.Locked }), sum(func(s postgresSample) int { return s.Lost }), sum(func(s postgresSample) int { return s.Commits }), len(since), span)
	}
	page.WriteString("\nWith `restart` the server reboots and forgets all connections. psql then uses TCP keepalives, because a client that is waiting for a reply would otherwise hang forever.\n")
	if known := samples.SelectValues(all, func(s postgresSample) bool { return s.Pgbench > 0 }, func(s postgresSample) float64 { return float64(s.Pgbench) }); len(known) > 0 {
		fmt.Fprintf(&page, "In %d of the faults with `ft`, `pgbench` also ran with two connections and kept both; its commits are included.\n", len(known))
	}
	if frames := samples.SelectValues(all, func(s postgresSample) bool { return s.Partition }, func(s postgresSample) float64 { return float64(s.Frames) }); len(frames) > 0 {
		fmt.Fprintf(&page, "The most frames that the old copy sent after its successor had resumed: %.0f.\n", samples.Quantile(frames, 1))
	}
	reportThroughput(&page, all)
	return page.String()
}

const throughputHead = `
## Throughput

` + "`pgbench`" + ` runs alone for 15 s with its default transaction of seven round trips. The share of the unprotected guest's rate is in parentheses.

| vmctl | protection | link | 4 clients, transactions/s | 32 clients, transactions/s |
|---|---|---|---|---|
`

func reportThroughput(page *strings.Builder, all []postgresSample) {
	page.WriteString(throughputHead)
	for _, version := range versions {
		for _, level := range levels {
			for _, link := range links {
				row := ""
				for _, n := range pgbenchClients {
					tps := func(level string) float64 {
						return samples.Median(samples.SelectValues(all, func(s postgresSample) bool {
							return s.Version == version && s.Level == level && s.Link == link && s.Clients == n
						}, func(s postgresSample) float64 { return s.TPS }))
					}
					if !math.IsNaN(tps(level)) {
						row += fmt.Sprintf(" %.1f (%.2f) |", tps(level), tps(level)/tps("none"))
					}
				}
				if row != "" {
					fmt.Fprintf(page, "| %s | %s | %s |%s\n", version, level, samples.LinkName(link), row)
				}
			}
		}
	}
}
