//go:build long

package faults

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/packaging/lab"
	"vmctl/store"
	"vmctl/vm/wait"
)

// TestAuditAndS3WithTheLatestRelease checks audit events and S3 backup targets in a mixed-version cluster.
// Host b runs the latest release, and is upgraded in the last case.
func TestAuditAndS3WithTheLatestRelease(t *testing.T) {
	t.Setenv("SUDO_USER", "anna")
	release := buildLatestRelease(t)
	var target, ca string
	runFaults(t, func(s *site) {
		s.B.SetAgentBinary(release)
		s.must(s.FormCluster(s.t.Context()))
		target, ca = s.serveStrictS3(true, "the-token")
		s.startSmallGuest(s.A, "here", "--protection", "resume", "--disk", "1M")
		s.startSmallGuest(s.B, "there")
		s.awaitProtected(s.A, "here")
	}, []fault{
		{"a change that the older node carries out", func(s *site) string {
			return expectSuccess("vm", "pause", "there")(s) + s.expectEvent(s.A, "there", "sudo user anna", "/pause")
		}},
		{"a change that the older node forwards", func(s *site) string {
			s.vmctl(s.B, "vm", "set", "here", "--autostart")
			return s.expectEvent(s.A, "here", "sudo user anna", "on node b")
		}},
		{"a bucket with a session token and its own CA", func(s *site) string {
			s.setAWSEnv("AWS_SESSION_TOKEN=the-token")
			return expectSuccess("backup", "target", "add", "cloud", target, "--ca-file", ca)(s) +
				expectSuccess("backup", "run", "here")(s)
		}},
		{"the bucket after the upgrade", func(s *site) string {
			s.restartAgent(s.B, func() { s.B.SetAgentBinary(currentBinary) })
			return s.eventually(time.Minute, func() string {
				if out, _ := s.vmctl(s.B, "backup", "target", "ls"); !strings.Contains(out, "ready") {
					return out
				}
				return ""
			})
		}},
	})
}

const fillerEvents = 19_000

// formWithFullEventLog forms a cluster in which host a has a full event log and a protected guest.
func formWithFullEventLog(s *site) {
	s.must(s.FormCluster(s.t.Context()))
	s.restartAgent(s.A, func() {
		db, err := store.Open(filepath.Join(s.A.StateDir(), "vmctl.db"), store.Options{Schema: records.Schema})
		s.must(err)
		journal := events.NewJournal(db, "a", slog.New(slog.DiscardHandler), func(events.Event) {})
		for range fillerEvents {
			journal.Record(events.Info, "filler", "", strings.Repeat("something happened ", 5))
		}
		journal.Flush()
		s.must(db.Close())
	})
	if problem := expectPeerReachable(s); problem != "" {
		s.t.Fatal(problem)
	}
	s.startSmallGuest(s.A, "till", "--disk", "8M", "--protection", "resume")
	s.awaitProtected(s.A, "till")
}

// agentCPUTime returns the CPU time that the agent on host a has used.
func (s *site) agentCPUTime() (used time.Duration) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", s.A.AgentProcess().Pid))
	s.must(err)
	for _, field := range strings.Fields(string(stat))[13:15] {
		ticks, err := strconv.Atoi(field)
		s.must(err)
		used += time.Duration(ticks) * 10 * time.Millisecond
	}
	return used
}

var leaseTroubleRE = regexp.MustCompile(`event=(lease-expir[a-z]*|guard-failed|rpo-exceeded|peer-lost)\s`)

// TestReadersDoNotStarveLeases checks that 400 clients with the viewer role cannot disturb leases
// or replication by making the most expensive API calls. Meanwhile an administrator must be served,
// and both the current and the released CLI must receive every event.
func TestReadersDoNotStarveLeases(t *testing.T) {
	release := buildLatestRelease(t)
	runFaults(t, formWithFullEventLog, []fault{{"400 readers", func(s *site) string {
		viewer, admin := s.consoleClient(api.Look), s.consoleClient(api.Administer)
		paths := []string{"/v1/events", "/v1/events", "/v1/events?vm=nosuch", "/v1/ha/till", "/v1/status", "/openapi.json"}
		logged, began, cpu := len(lab.ReadFileFrom(s.A.AgentLogPath(), 0)), time.Now(), s.agentCPUTime()
		ctx, cancel := context.WithTimeout(s.t.Context(), 12*time.Second)
		defer cancel()
		var (
			readers  sync.WaitGroup
			mu       sync.Mutex
			statuses = map[int]int{}
			problems []string
		)
		for i := range 400 {
			readers.Go(func() {
				for ctx.Err() == nil {
					response, err := viewer(ctx, paths[i%len(paths)])
					if err != nil {
						wait.Sleep(ctx, time.Second)
						continue
					}
					_, _ = io.Copy(io.Discard, response.Body)
					response.Body.Close()
					mu.Lock()
					statuses[response.StatusCode]++
					mu.Unlock()
				}
			})
		}
		wait.Sleep(ctx, 3*time.Second) // let the load build up
		if response, err := admin(ctx, "/v1/status"); err != nil || response.Body.Close() != nil || response.StatusCode != http.StatusOK {
			problems = append(problems, fmt.Sprintf("the administrator gets %v, %v", response, err))
		}
		for _, program := range []string{release, currentBinary} {
			out, err := exec.CommandContext(s.t.Context(), program, "--socket", s.A.APISocket(), "events", "--output", "json").Output()
			if n := bytes.Count(out, []byte(`"kind":"filler"`)); err != nil || n != fillerEvents {
				problems = append(problems, fmt.Sprintf("%s gets %d events: %v", program, n, err))
			}
		}
		readers.Wait()
		peak := s.agentPeakRSS()
		s.t.Logf("responses %v, peak %d MiB, %s of CPU time in %s", statuses, peak, s.agentCPUTime()-cpu, time.Since(began))
		if statuses[http.StatusTooManyRequests]+statuses[http.StatusServiceUnavailable] == 0 {
			problems = append(problems, "the agent refused none")
		}
		if statuses[http.StatusOK] == 0 || peak >= 300 {
			problems = append(problems, fmt.Sprintf("answers %v, peak %d MiB", statuses, peak))
		}
		return strings.Join(append(problems, leaseTroubleRE.FindAllString(string(lab.ReadFileFrom(s.A.AgentLogPath(), int64(logged))), 5)...), "; ")
	}}})
}
