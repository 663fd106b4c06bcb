package postgres

import (
	"fmt"
	"math"
	"time"

	"vmctl/packaging/bench/testbed"
)

// sample is the result of one power cut or, if Clients is set, of one throughput run. Times
// are in seconds.
type sample struct {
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

var head = testbed.Intro("PostgreSQL", "bench-postgres",
	`A PostgreSQL server from Debian's packages runs in a protected guest. Four external clients (psql) commit continuously, each over one
connection, while the guest's host loses power, or is cut off from its peer and the witness but not from the clients. With `+"`ft`"+` the guest
has `+"`--fast-failover`"+`. The guest is created with `+"`ft`"+`, has one vCPU, 4 GiB and a guest agent, and pgbench's 1.9 GiB of tables
are in its page cache. Times are in seconds. *Downtime* ends when the guest runs again or, with `+"`restart`"+`, when the server answers.
The time until a connection is reset, and until a surviving connection commits again, counts from then.`) +
	testbed.Header("protection | faults | downtime, median | connections reset | time until reset, max | time until next commit, max",
		"rows left locked | acknowledged commits lost | faults that lost commits | age of the oldest lost commit")

func report(all testbed.List[sample]) string {
	page := head
	for _, f := range faults {
		l := all.Where(func(s sample) bool { return s.Level == f.level && s.Partition == f.partition && s.Clients == 0 })
		if len(l) == 0 {
			continue
		}
		var ended, locked, lost, commits int
		for _, s := range l {
			ended, locked, lost, commits = ended+s.Ended, locked+s.Locked, lost+s.Lost, commits+s.Commits
		}
		lossy, ages := l.Where(func(s sample) bool { return s.Lost > 0 }), "-"
		if age := func(s sample) float64 { return s.Since }; len(lossy) > 0 {
			ages = fmt.Sprintf("%.1f to %.1f", lossy.Quantile(0, age), lossy.Max(age))
		}
		page += fmt.Sprintf("| %s | %d %s | %.2f | %d | %.1f | %.1f | %d | %d of %d | %d | %s |\n",
			f.level, len(l), map[bool]string{false: "power cuts", true: "partitions"}[f.partition], l.Median(func(s sample) float64 { return s.Away }),
			ended, l.Max(func(s sample) float64 { return s.Hang }), l.Max(func(s sample) float64 { return s.Commit }), locked, lost, commits, len(lossy), ages)
	}
	page += "\nWith `restart` the server reboots and forgets all connections. psql then uses TCP keepalives, because a client that is waiting\n" +
		"for a reply would otherwise hang forever.\n"
	if l := all.Where(func(s sample) bool { return s.Pgbench > 0 }); len(l) > 0 {
		page += fmt.Sprintf("In %d of the faults with `ft`, `pgbench` also ran with two connections and kept both; its commits are included.\n", len(l))
	}
	if l := all.Where(func(s sample) bool { return s.Partition }); len(l) > 0 {
		frames := l.Max(func(s sample) float64 { return float64(s.Frames) })
		page += fmt.Sprintf("The most frames that the old copy sent after its successor had resumed: %.0f.\n", frames)
	}
	return page + testbed.Section(throughputHead, throughputRows(all))
}

var throughputHead = `
## Throughput

` + "`pgbench`" + ` runs alone for 15 s with its default transaction of seven round trips.
The share of the unprotected guest's rate is in parentheses.
` + testbed.Header("vmctl | protection | link | 4 clients, transactions/s | 32 clients, transactions/s")

func throughputRows(all testbed.List[sample]) (rows string) {
	tps := func(version, level string, link, clients int) float64 {
		l := all.Where(func(s sample) bool {
			return s.Version == version && s.Level == level && s.Link == link && s.Clients == clients
		})
		return l.Median(func(s sample) float64 { return s.TPS })
	}
	for _, version := range versions {
		for _, level := range levels {
			for _, link := range links {
				cells := ""
				for _, n := range pgbenchClients {
					if rate := tps(version, level, link, n); !math.IsNaN(rate) {
						cells += fmt.Sprintf(" %.1f (%.2f) |", rate, rate/tps(version, "none", link, n))
					}
				}
				if cells != "" {
					rows += fmt.Sprintf("| %s | %s | %s |%s\n", testbed.VersionName(version), level, testbed.LinkName(link), cells)
				}
			}
		}
	}
	return rows
}
