package remote

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"vmctl/node/api"
)

// Health classifies a site.
type Health string

// The classes of a site, from worst to best.
const (
	Unreachable  Health = "unreachable"
	Refused      Health = "error" // a changed certificate, a rejected token or a damaged file
	NotProtected Health = "not-protected"
	Alarmed      Health = "alarm"
	Protected    Health = "protected"
)

// WorstFirst lists all classes.
var WorstFirst = []Health{Unreachable, Refused, NotProtected, Alarmed, Protected}

// Summary is the state of one site.
type Summary struct {
	Name      string   `json:"name"`
	Health    Health   `json:"health"`
	Protected bool     `json:"protected"`
	Summary   string   `json:"summary"`
	Versions  []string `json:"versions"` // distinct versions of the nodes
	Guests    int      `json:"guests"`
	Running   int      `json:"running"`
	Alarms    int      `json:"alarms"`
	// BackupAgeSeconds is the age of the oldest of the guests' latest backups.
	BackupAgeSeconds *float64 `json:"backup_age_seconds"`
	WithoutBackup    int      `json:"guests_without_backup"`
}

// Survey asks all sites at once, and returns their summaries, worst first, within timeout.
func (s Store) Survey(ctx context.Context, timeout time.Duration) ([]Summary, error) {
	names, err := s.Names()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	summaries := make([]Summary, len(names))
	var asking sync.WaitGroup
	for i, name := range names {
		asking.Go(func() {
			summary, err := s.ask(ctx, name)
			switch {
			case errors.Is(err, context.DeadlineExceeded):
				summary.Health, summary.Summary = Unreachable, fmt.Sprintf("no answer within %v", timeout)
			case err != nil && api.AsError(err).Code == api.Unreachable:
				summary.Health, summary.Summary = Unreachable, api.AsError(err).Message
			case err != nil:
				summary.Health, summary.Summary = Refused, api.AsError(err).Message
			}
			summary.Name, summary.Versions = name, append([]string{}, summary.Versions...)
			summaries[i] = summary
		})
	}
	asking.Wait()
	slices.SortStableFunc(summaries, func(a, b Summary) int {
		return cmp.Or(slices.Index(WorstFirst, a.Health)-slices.Index(WorstFirst, b.Health), b.Alarms-a.Alarms, b.WithoutBackup-a.WithoutBackup)
	})
	return summaries, err
}

func (s Store) ask(ctx context.Context, name string) (Summary, error) {
	site, err := s.Get(name)
	if err != nil {
		return Summary{}, err
	}
	client := site.Client()
	defer client.Close()
	status, err := client.Status(ctx)
	if err != nil {
		return Summary{}, err
	}
	alarms := status.Node.Alarms
	nodes, _ := api.StandingAlarms(ctx, client) // on a slow link, the answering node's alarms must do
	for _, node := range nodes {
		if node.Node != status.Node.Name {
			alarms = append(alarms, node.Alarms...)
		}
	}
	return summarize(status, alarms), nil
}

func summarize(status api.Status, alarms []api.Alarm) Summary {
	s := Summary{Health: Protected, Protected: status.Protected, Summary: status.Summary, Alarms: len(alarms), Versions: []string{status.Node.Version}}
	if !status.Protected {
		s.Health = NotProtected
	} else if len(alarms) > 0 {
		s.Health, s.Summary = Alarmed, alarms[0].Text
	}
	for i := 0; status.Cluster != nil && i < len(status.Cluster.Members); i++ {
		if member := status.Cluster.Members[i]; member.Name != status.Node.Name {
			s.Versions = append(s.Versions, cmp.Or(member.Version, "unknown"))
		}
	}
	slices.Sort(s.Versions)
	s.Versions = slices.Compact(s.Versions)
	for _, v := range status.VMs {
		if v.Template {
			continue
		}
		if s.Guests++; v.State == "running" {
			s.Running++
		}
		if v.Backup == nil || v.Backup.AgeSeconds == nil {
			s.WithoutBackup++
		} else if s.BackupAgeSeconds == nil || *v.Backup.AgeSeconds > *s.BackupAgeSeconds {
			s.BackupAgeSeconds = v.Backup.AgeSeconds
		}
	}
	return s
}
