package held

import (
	"time"

	"vmctl/packaging/bench/results"
	"vmctl/packaging/bench/testbed"
)

// sample is one client's measurement of a guest. Times are in milliseconds.
type sample struct {
	guestConfig
	Time        time.Time          `json:"time"`
	Level       string             `json:"level"`
	LinkLimit   int                `json:"link_limit,omitempty"` // Mbit/s
	Median      float64            `json:"median"`               // request latency
	P99         float64            `json:"p99"`
	Rate        float64            `json:"rate"` // requests per second of manyClients
	Bulk        float64            `json:"bulk"` // download from the guest, MB/s
	In          float64            `json:"in"`   // upload to the guest, MB/s
	CPU         float64            `json:"cpu"`  // agent CPU use, as a fraction of a core
	Link        float64            `json:"link"` // traffic sent by the host, MB/s
	Checkpoints float64            `json:"checkpoints"`
	Steps       map[string]float64 `json:"steps"` // median duration of each checkpoint step
	IdlePause   float64            `json:"idle_pause"`
	Cut         string             `json:"cut,omitempty"` // the host that lost power, in the measurement of Silence
	Silence     float64            `json:"silence,omitempty"`
	Beside      string             `json:"beside,omitempty"` // what the fourth guest was doing, in the measurement with four guests
	Rules       string             `json:"rules,omitempty"`  // of the guest's firewall, in the measurement of that
}

func latency(s sample) float64 { return s.Median }
func p99(s sample) float64     { return s.P99 }

func report(all testbed.List[sample]) []*results.Table {
	return []*results.Table{levelTable(all), stepTable(all), silenceTable(all), neighbourTable(all), firewallTable(all)}
}

func samplesAt(all testbed.List[sample], guest guestConfig, link int, level string) testbed.List[sample] {
	return all.Where(func(s sample) bool {
		return s.guestConfig == guest && s.LinkLimit == link && s.Level == level && s.Cut == ""
	})
}

// levelTable compares each level with the unprotected guest.
func levelTable(all testbed.List[sample]) *results.Table {
	table := results.New("ft", "vCPUs", "RAM (MiB)", "dirty rate (MB/s)", "link", "protection", "samples",
		"latency (ms)", "added latency (ms)", "p99 latency (ms)", "8 clients (requests/s)", "relative to none",
		"download (MB/s)", "upload (MB/s)", "agent CPU (% of a core)", "link traffic (MB/s)")
	table.KeyColumns = 5
	rate := func(s sample) float64 { return s.Rate }

	for _, guest := range guestConfigs {
		for _, link := range guest.links() {
			unprotected := samplesAt(all, guest, link, "none")
			for _, level := range levels {
				l := samplesAt(all, guest, link, level)
				if len(l) == 0 {
					continue
				}
				table.Add(guest.CPUs, guest.RAM, guest.Load, testbed.LinkName(link), level, len(l),
					results.Round(l.Median(latency), 1), results.Round(l.Median(latency)-unprotected.Median(latency), 1), results.Round(l.Median(p99), 1),
					results.Round(l.Median(rate), 0), results.Round(l.Median(rate)/unprotected.Median(rate), 2),
					results.Round(l.Median(func(s sample) float64 { return s.Bulk }), 1),
					results.Round(l.Median(func(s sample) float64 { return s.In }), 1),
					results.Round(l.Median(func(s sample) float64 { return 100 * s.CPU }), 0),
					results.Round(l.Median(func(s sample) float64 { return s.Link }), 1))
			}
		}
	}
	return table
}

// stepTable has the steps of a checkpoint with one client, as the agent's verbose log reports them.
func stepTable(all testbed.List[sample]) *results.Table {
	table := results.New("ft-steps", "vCPUs", "RAM (MiB)", "dirty rate (MB/s)", "link", "pause when idle (ms)", "checkpoints/s")
	table.KeyColumns = 4
	for _, step := range steps {
		table.Columns = append(table.Columns, step+" (ms)")
	}

	for _, guest := range guestConfigs {
		for _, link := range guest.links() {
			l := samplesAt(all, guest, link, "ft")
			if len(l) == 0 {
				continue
			}
			cells := []any{
				guest.CPUs, guest.RAM, guest.Load, testbed.LinkName(link),
				results.Round(l.Median(func(s sample) float64 { return s.IdlePause }), 1),
				results.Round(l.Median(func(s sample) float64 { return s.Checkpoints }), 0),
			}
			for _, step := range steps {
				cells = append(cells, results.Round(l.Median(func(s sample) float64 { return s.Steps[step] }), 1))
			}
			table.Add(cells...)
		}
	}
	return table
}

func silenceTable(all testbed.List[sample]) *results.Table {
	table := results.New("ft-silence", "host that loses power", "power cuts", "silence (ms)", "max silence (ms)")
	table.KeyColumns = 1
	silence := func(s sample) float64 { return s.Silence }
	for _, cut := range []string{cutOwner, cutStandby} {
		l := all.Where(func(s sample) bool { return s.Cut == cut })
		if len(l) > 0 {
			table.Add(cut, len(l), results.Round(l.Median(silence), 0), results.Round(l.Max(silence), 0))
		}
	}
	return table
}

func neighbourTable(all testbed.List[sample]) *results.Table {
	table := results.New("ft-four-guests", "fourth guest", "samples", "latency (ms)", "fastest guest (ms)", "slowest guest (ms)", "p99 latency (ms)")
	table.KeyColumns = 1
	for _, state := range []string{neighbourPaused, neighbourUnprotected, neighbourBusy, allQuiet} {
		l := all.Where(func(s sample) bool { return s.Beside == state })
		if len(l) > 0 {
			table.Add(state, len(l), results.Round(l.Median(latency), 1), results.Round(l.Quantile(0, latency), 1),
				results.Round(l.Max(latency), 1), results.Round(l.Median(p99), 1))
		}
	}
	return table
}
