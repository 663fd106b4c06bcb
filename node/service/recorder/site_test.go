package recorder_test

import (
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/availability"
	"vmctl/node/cli/clitest"
	"vmctl/node/history"
	"vmctl/node/protocol"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/recorder"
	"vmctl/store"
	"vmctl/vm/specs"
)

func reportOf(n *agenttest.Agent, since time.Time) availability.Report {
	n.T.Helper()
	report, err := n.Client.Report(n.T.Context(), availability.Query{Since: since})
	n.Must(err)
	return report
}

// wantTokenEvent checks that a host knows, once, how the token contractor came about.
func wantTokenEvent(n *agenttest.Agent) {
	n.T.Helper()
	log := clitest.MustRun(n, "vmctl events")
	if strings.Count(log, "POST /v1/accounts: name=contractor role=admin\n") != 1 || strings.Count(log, "contractor has the role admin") != 1 {
		n.T.Errorf("node %s has the events:\n%s", n.Node, log)
	}
}

func TestAuditLogOutlivesEachHost(t *testing.T) {
	for name, hosts := range map[string]int{"pair": 2, "grown": 3} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
				time.Sleep(15 * time.Second)
				clitest.MustRun(s.B, "vmctl console token contractor --role admin")
				time.Sleep(100 * time.Millisecond)
				wantTokenEvent(s.A)

				for i := range hosts {
					lost, other := s.Agents[(i+1)%hosts], s.Agents[(i+2)%hosts]
					s.Inject(agenttest.PowerCut, lost.Node)
					time.Sleep(5 * time.Second)
					wantTokenEvent(other)

					clitest.MustRun(other, "vmctl cluster remove "+lost.Node+" --confirm-off")
					s.Must(s.ReplaceHost(lost.Node).Join(other))
					time.Sleep(15 * time.Second)
					wantTokenEvent(lost)
				}
			})
		})
	}
}

func TestHistoryBesideTheRelease(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		info := s.A.Peers.Info("b")
		speak := func(number protocol.Number) {
			info.Protocol = number
			s.B.PretendInfo(info)
			s.Must(s.A.Peers.SyncWith(t.Context(), "b"))
			time.Sleep(5 * time.Second)
		}
		s.Refuse(recorder.ConnPurpose)
		speak(protocol.Oldest)

		began := time.Now()
		clitest.MustRun(s.B, "vmctl console token contractor --role admin")
		s.B.MustRun(agenttest.Spec("web", specs.ProtectNone))
		time.Sleep(5 * time.Second)
		report := reportOf(s.A, began)
		if report.Guests[0].Times != (availability.Times{UnknownSeconds: 3}) || !strings.Contains(report.Warnings[0], "until node b is upgraded") {
			t.Errorf("the report is %+v", report)
		}

		s.Inject(agenttest.Isolation, "b")
		time.Sleep(5 * time.Second)
		wantTokenEvent(s.A)

		s.Heal()
		time.Sleep(5 * time.Second)
		speak(protocol.Current)
		if warnings := reportOf(s.A, began).Warnings; len(warnings) > 0 {
			t.Errorf("after the upgrade: %q", warnings)
		}
		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(5 * time.Second)
		wantTokenEvent(s.A)
	})
}

func TestDamagedHistoryIsFilledAgain(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		began := time.Now()
		s.A.MustRun(agenttest.Spec("web", specs.ProtectNone))
		time.Sleep(10 * time.Second)

		s.Inject(agenttest.AgentKill, "a")
		path := filepath.Join(filepath.Dir(s.A.StateDir)+".dead", "state", history.FileName)
		s.Must(os.WriteFile(path, []byte(strings.Repeat("damage", 10000)), 0o600))
		s.Start("a")
		time.Sleep(5 * time.Second)

		web := reportOf(s.A, began).Guests[0]
		if web.UpSeconds < 10 || len(s.A.Logged("history-damaged")) != 1 {
			t.Errorf("the report has %+v", web)
		}
	})
}

func TestPowerCutOfTheSiteIsUnknown(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		began := time.Now()
		s.A.MustRun(agenttest.Spec("web", specs.ProtectNone))
		time.Sleep(5 * time.Second)
		s.Inject(agenttest.PowerCut, "a", "b", agenttest.WitnessHost)
		time.Sleep(24 * time.Hour)
		s.Start(agenttest.WitnessHost, "a", "b")
		time.Sleep(20 * time.Second)

		web := reportOf(s.B, began).Guests[0]
		if web.UpSeconds > 25 || web.UnknownSeconds < 24*60*60 || *web.Availability > 0.001 {
			t.Errorf("the report has %+v", web)
		}
	})
}

func TestGuestThatIsLostWithItsHostIsUnknownUntilItsRemoval(t *testing.T) {
	for name, hosts := range map[string]int{"pair": 2, "grown": 3} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
				began := time.Now()
				s.A.MustRun(agenttest.Spec("web", specs.ProtectNone))
				time.Sleep(10 * time.Second)
				s.Inject(agenttest.PowerCut, "a")
				lost := time.Now()
				time.Sleep(time.Minute)

				clitest.MustRun(s.B, "vmctl cluster remove a --confirm-off")
				clitest.MustRun(s.B, "vmctl vm rm web --force")
				missing := int64(time.Since(lost).Seconds())
				time.Sleep(20 * time.Second)

				web := reportOf(s.B, began).Guests[0]
				if !web.Removed || web.UnknownSeconds < missing-2 || web.UnknownSeconds > missing+2 {
					t.Errorf("after %d s without a host, the report has %+v", missing, web)
				}
			})
		})
	}
}

func TestUptimeThatAHostCannotRecordIsNoDowntime(t *testing.T) {
	var unwritable atomic.Value // a path
	inner := store.InterceptCommit
	store.InterceptCommit = func(path string, commit func() error) error {
		if path == unwritable.Load() {
			return syscall.ENOSPC
		}
		return inner(path, commit)
	}
	t.Cleanup(func() { store.InterceptCommit = inner })

	for _, level := range []string{specs.ProtectRestart, specs.ProtectNone} { // it fails over, or boots with its host
		t.Run(level, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				began := time.Now()
				spec := agenttest.Spec("db", level)
				spec.Autostart = true
				s.A.MustRun(spec)
				time.Sleep(15 * time.Second)
				unwritable.Store(filepath.Join(s.A.StateDir, history.FileName))
				s.A.MustCreate(agenttest.Spec("web", specs.ProtectNone))
				time.Sleep(2 * time.Minute)

				s.Inject(agenttest.PowerCut, "a")
				unwritable.Store("")
				time.Sleep(20 * time.Second)
				s.Start("a")
				time.Sleep(20 * time.Second)

				db := reportOf(s.B, began).Guests[0]
				if db.UnknownSeconds < 115 || db.UnplannedSeconds > 25 || (level == specs.ProtectRestart && db.UnplannedSeconds == 0) {
					t.Errorf("the report has %+v", db)
				}
			})
		})
	}
}

func TestBackupsFollowTheGuestAndNotItsName(t *testing.T) {
	dir := t.TempDir()
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		began := time.Now()
		first := s.A.MustRun(agenttest.Spec("web", specs.ProtectNone))
		backups := api.BackupClient{Client: s.A.Client}
		_, err := backups.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir})
		s.Must(err)
		_, err = backups.Run(t.Context(), "web", api.BackupOptions{Place: "nas"}, agenttest.IgnoreProgress)
		s.Must(err)
		_, err = backups.Test(t.Context(), "web", api.BackupTestOptions{Console: "ready", TimeoutSeconds: 5}, agenttest.IgnoreProgress)
		s.Must(err)

		clitest.MustRun(s.A, "vmctl vm rename web old")
		s.A.MustRun(agenttest.Spec("web", specs.ProtectNone))
		time.Sleep(2 * time.Second)
		s.Must(s.A.Client.Remove(t.Context(), "old", true))
		time.Sleep(5 * time.Second)

		guests := reportOf(s.B, began).Guests
		if len(guests) != 2 {
			t.Fatalf("the report has %+v", guests)
		}
		old, web := guests[0], guests[1]
		if old.UUID != first || !old.Removed || old.Backups == 0 || old.RestoreTestsFailed != 1 || web.RestoreTestsFailed != 0 {
			t.Errorf("the report has %+v", guests)
		}
		if old.UnknownSeconds+web.UnknownSeconds+old.UnplannedSeconds+web.UnplannedSeconds > 0 {
			t.Errorf("the report has %+v", guests)
		}
	})
}

func TestGuestThatStaysStoppedAfterACrashIsDown(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		ids := map[string]string{}
		for _, name := range []string{"crashes", "shuts-down"} {
			spec := agenttest.Spec(name, specs.ProtectNone)
			spec.Restart.Policy = specs.RestartNever
			ids[name] = s.A.MustRun(spec)
		}
		time.Sleep(30 * time.Second)
		s.A.QEMU.Crash(ids["crashes"])
		s.A.QEMU.PowerOff(ids["shuts-down"])
		time.Sleep(5 * time.Second)
		s.A.Restart()
		time.Sleep(3 * time.Second)

		since := time.Now()
		time.Sleep(12 * time.Second)
		guests := reportOf(s.B, since).Guests
		if guests[0].Times != (availability.Times{UnplannedSeconds: 10}) || guests[1].Times != (availability.Times{PlannedSeconds: 10}) {
			t.Errorf("the report has %+v", guests)
		}
	})
}

// The clock of the observers runs ahead of the agent's, as in TestStateOutlastsTheFactsThatAreRead.
func TestCrashOutlastsTheFactsThatAreRead(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		archive, err := history.Open(filepath.Join(t.TempDir(), history.FileName), "a", "boot", n.Log)
		n.Must(err)
		defer archive.Close()
		spec := agenttest.Spec("web", specs.ProtectNone)
		spec.Restart.Policy = specs.RestartNever
		id := n.MustRun(spec)
		time.Sleep(30 * time.Second)

		tick, stop := recorder.Observe(t.Context(), n.Base, archive)
		tick(time.Now())
		n.QEMU.Crash(id)
		for range 3 {
			time.Sleep(time.Second)
			tick(time.Now())
		}
		stop()

		n.Restart()
		time.Sleep(3 * time.Second)
		since := time.Now().Add(2 * availability.Lookback)
		tick, stop = recorder.Observe(t.Context(), n.Base, archive)
		tick(since)
		tick(since.Add(time.Second))
		stop()

		var facts availability.Facts
		n.Must(archive.ReadSince(t.Context(), since.Add(-availability.Lookback), func(e history.Entry) error {
			e.AddTo(&facts)
			return nil
		}))
		web := availability.Compute(facts, availability.Query{Since: since, Until: since.Add(time.Second)}).Guests[0]
		if web.Times != (availability.Times{UnplannedSeconds: 1}) {
			t.Errorf("the report has %+v", web.Times)
		}
	})
}

// Only the observer's clock runs here, because a week of heartbeats would take half an hour.
func TestStateOutlastsTheFactsThatAreRead(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustRun(agenttest.Spec("web", specs.ProtectNone))
		time.Sleep(time.Second)
		archive, err := history.Open(filepath.Join(t.TempDir(), history.FileName), "a", "boot", n.Log)
		n.Must(err)
		defer archive.Close()

		now := time.Now()
		tick, stop := recorder.Observe(t.Context(), n.Base, archive)
		for end := now.Add(availability.Lookback + 2*time.Hour); now.Before(end); now = now.Add(5 * time.Second) {
			tick(now)
		}
		tick(now)
		stop()

		query := availability.Query{Since: now.Add(-time.Hour), Until: now.Add(time.Hour)}
		facts := availability.Facts{Guests: []availability.Guest{{UUID: n.Guests.List()[0].ID, Created: time.Now().Unix()}}}
		n.Must(archive.ReadSince(t.Context(), query.Since.Add(-availability.Lookback), func(e history.Entry) error {
			e.AddTo(&facts)
			return nil
		}))
		web := availability.Compute(facts, query).Guests[0]
		if web.UpSeconds != 3600 || web.UnknownSeconds != 3600 || len(facts.Changes) != 1 {
			t.Errorf("the report has %+v from %+v", web.Times, facts.Changes)
		}
	})
}

// countCommits counts the writes to the histories of all hosts from now on.
func countCommits(t *testing.T) (count func() int) {
	commits := make(chan struct{}, 1<<16)
	inner := store.InterceptCommit
	store.InterceptCommit = func(path string, commit func() error) error {
		if filepath.Base(path) == history.FileName {
			commits <- struct{}{}
		}
		return inner(path, commit)
	}
	t.Cleanup(func() { store.InterceptCommit = inner })
	return func() int { return len(commits) }
}

// A host that stays off is a condition that repeats, and must cost as little as none.
func TestIdleSiteDoesNotWrite(t *testing.T) {
	commits := countCommits(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		s.A.MustRun(agenttest.Spec("web", specs.ProtectRestart))
		time.Sleep(62 * time.Second) // the first pruning follows after a minute
		before := commits()
		time.Sleep(30 * time.Second)
		if count := commits() - before; count != 0 {
			t.Errorf("two idle hosts have written %d times", count)
		}

		s.Inject(agenttest.PowerCut, "b")
		time.Sleep(15 * time.Second)
		before = commits()
		time.Sleep(time.Minute)
		if count := commits() - before; count != 0 {
			t.Errorf("a host without its peer has written %d times", count)
		}
	})
}
