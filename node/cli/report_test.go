package cli

import (
	"encoding/json"
	"flag"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/availability"
	"vmctl/node/remote"
)

var exampleReport = availability.Report{
	Warnings: []string{"node b does not send its history"},
	Guests: []availability.GuestReport{
		{
			VM: "db", Availability: new(0.9999999), Backups: 30, RestoreTestsPassed: 3, RestoreTestsFailed: 1,
			Times: availability.Times{UnplannedSeconds: 3, PlannedSeconds: 61, UnprotectedSeconds: 90000},
			Failovers: []availability.FailoverReport{
				{From: "a", To: "b", Cause: availability.CauseFailure, Lost: availability.LostCheckpoint, LostSeconds: 0.4},
				{From: "b", To: "a", Cause: availability.CauseDrill, Lost: availability.LostNothing},
			},
		},
		{VM: "web", UUID: "651268ef-3396", Removed: true, Availability: new(0.5), Times: availability.Times{UnknownSeconds: 3600}},
	},
}

func wantWords(t *testing.T, text string, wanted ...string) {
	t.Helper()
	words := strings.Join(strings.Fields(text), " ")
	for _, want := range wanted {
		if !strings.Contains(words, want) {
			t.Errorf("want %q in:\n%s", want, text)
		}
	}
}

func TestReportTable(t *testing.T) {
	startFakeAgent(t, exampleReport)
	_, stdout, stderr := run("", "report", "--since", "30d")
	wantWords(t, stdout, "db 99.999 % 3s 1m1s - 1d1h 1 30 3 passed, 1 FAILED", "web (removed, 651268ef) >= 50.000 % - - 1h0m",
		"db a b failure its last 0.4 s", "db b a drill nothing")
	wantWords(t, stderr, "node b does not send")

	for _, flags := range []string{"--since 0", "--since 20270101", "--since today --until 2001-01-01", "--until soon"} {
		code, _, stderr := run("", strings.Fields("report "+flags)...)
		if code != 2 {
			t.Errorf("%s: exit code %d: %s", flags, code, stderr)
		}
	}
}

func TestReportPeriod(t *testing.T) {
	berlin, err := time.LoadLocation("Europe/Berlin")
	if err != nil {
		t.Fatal(err)
	}
	now := time.Date(2026, 11, 5, 12, 0, 0, 0, berlin)

	for _, c := range []struct{ since, until, want string }{
		{"2026-10-01", "2026-11-01", "2026-09-30T22:00:00Z"},
		{"7d", "2026-10-20", "2026-10-12T22:00:00Z"},
		{"7d", "2026-12-01", "2026-10-29T11:00:00Z"},
		{"7d ago", "2026-11-01", "2026-10-29T11:00:00Z"},
	} {
		flags := flag.NewFlagSet("report", flag.ContinueOnError)
		for name, value := range map[string]string{"since": c.since, "until": c.until} {
			flags.String(name, "", "")
			_ = flags.Set(name, value)
		}

		query, err := reportQuery(cli.NewContext(cli.NewApp(), flags, nil), now)
		if got := query.Since.UTC().Format(time.RFC3339); err != nil || got != c.want {
			t.Errorf("--since %q --until %s begins at %s, want %s: %v", c.since, c.until, got, c.want, err)
		}
	}
}

func TestReportOfAllRemotes(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer leeds" || r.URL.Query().Get("since") == "" {
			http.NotFound(w, r)
			return
		}
		_ = json.NewEncoder(w).Encode(exampleReport)
	}))
	defer server.Close()

	store, _ := remote.UserStore()
	for _, name := range []string{"leeds", "york"} {
		err := store.Put(remote.Site{Name: name, Token: name, Hosts: []remote.Host{{URL: server.URL, Pin: api.KeyPin(server.Certificate())}}})
		if err != nil {
			t.Fatal(err)
		}
	}

	code, stdout, stderr := run("", "report", "--all-remotes", "--since", "7d")
	wantWords(t, stdout, "leeds: ", "db 99.999 %", "york: no report")
	wantWords(t, stderr, "leeds: node b does not send", "lacks 1 of 2 sites: york")
	if code == 0 {
		t.Error("an incomplete report has succeeded")
	}

	_, stdout, _ = run("", "--output", "json", "report", "--all-remotes", "--since", "7d")
	var sites []remote.SiteReport
	err := json.Unmarshal([]byte(stdout), &sites)
	if err != nil || len(sites) != 2 || len(sites[0].Report.Guests) != 2 || sites[1].Error == "" {
		t.Errorf("%v: %s", err, stdout)
	}
}
