package cli

import (
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"vmctl/node/api"
	"vmctl/node/remote"
)

// checkSites fails if a site is not known to be protected.
func checkSites(sites []remote.Summary) error {
	const maxNamed = 10
	var bad []string
	for _, s := range sites {
		if !s.Protected {
			bad = append(bad, fmt.Sprintf("%s (%s)", s.Name, s.Health))
		}
	}
	if len(bad) == 0 {
		return nil
	}
	return api.Errorf(api.Failed, "the check has failed for %d of %s: %s%s",
		len(bad), pluralize(len(sites), "site"), strings.Join(bad[:min(len(bad), maxNamed)], ", "), ifElse(len(bad) > maxNamed, ", ...", "")).
		WithHint("`vmctl --remote NAME status` shows the details.")
}

// writeSiteMetrics atomically replaces a file for node_exporter's textfile collector. A site that has not answered has no
// figures, because zeros would look like good news.
func writeSiteMetrics(path string, sites []remote.Summary, now time.Time) error {
	registry := prometheus.NewRegistry()
	gauge := func(name, help string, labels ...string) func(...string) prometheus.Gauge {
		vector := prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "vmctl_" + name, Help: help}, labels)
		registry.MustRegister(vector)
		return vector.WithLabelValues
	}
	var (
		up        = gauge("site_up", "Whether the site has reported its status.", "site")
		protected = gauge("site_protected", "Whether the site has reported PROTECTED.", "site")
		health    = gauge("site_health", "1 for the site's state, and 0 for the other states.", "site", "health")
		version   = gauge("site_version_info", "The versions of vmctl at the site.", "site", "version")
		guests    = gauge("site_guests", "Guests, without templates.", "site")
		running   = gauge("site_guests_running", "Running guests.", "site")
		unsaved   = gauge("site_guests_without_backup", "Guests that have no backup.", "site")
		alarms    = gauge("site_alarms", "Active alarms.", "site")
		backupAge = gauge("site_backup_age_seconds", "Age of the oldest of the guests' latest backups.", "site")
	)
	gauge("sites_checked_timestamp_seconds", "When the sites were asked.")().Set(float64(now.Unix()))
	number := map[bool]float64{true: 1}
	for _, s := range sites {
		name := strings.ToValidUTF8(s.Name, "?") // it is a file's name
		hasAnswered := s.Health != remote.Unreachable && s.Health != remote.Refused
		up(name).Set(number[hasAnswered])
		protected(name).Set(number[s.Protected])
		for _, state := range remote.WorstFirst {
			health(name, string(state)).Set(number[s.Health == state])
		}
		if !hasAnswered {
			continue
		}
		for _, v := range s.Versions {
			version(name, v).Set(1)
		}
		guests(name).Set(float64(s.Guests))
		running(name).Set(float64(s.Running))
		unsaved(name).Set(float64(s.WithoutBackup))
		alarms(name).Set(float64(s.Alarms))
		if s.BackupAgeSeconds != nil {
			backupAge(name).Set(*s.BackupAgeSeconds)
		}
	}
	if info, err := os.Lstat(path); err == nil && !info.Mode().IsRegular() { // the rename would replace /dev/stdout
		return api.Errorf(api.Usage, "write the metrics: %s is not a regular file", path)
	}
	if err := prometheus.WriteToTextfile(path, registry); err != nil {
		return api.Errorf(api.Failed, "write the metrics to %s: %v", path, err).WithHint("The directory must exist, and you must be able to create files in it.")
	}
	return nil
}
