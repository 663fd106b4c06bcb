package cli

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"vmctl/node/api"
)

// TestMigrateOptions checks that the flags reach the agent, and that an explicit downtime flag
// overrides the other one's default.
func TestMigrateOptions(t *testing.T) {
	var received api.MigrationOptions
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := json.NewDecoder(r.Body).Decode(&received); err != nil {
			t.Error(err)
		}
		fmt.Fprintln(w, `{"vm":"web","to":"node-b","phase":"done"}`)
	}), nil)
	for line, want := range map[string]api.MigrationOptions{
		"":                    {DowntimeSeconds: 0.1, MaxDowntimeSeconds: 2, MaxSlowdown: 0.5},
		"--downtime 5s":       {DowntimeSeconds: 5, MaxDowntimeSeconds: 5, MaxSlowdown: 0.5},
		"--max-downtime 50ms": {DowntimeSeconds: 0.05, MaxDowntimeSeconds: 0.05, MaxSlowdown: 0.5},
		"--max-slowdown 20 --max-bandwidth 50M/s": {DowntimeSeconds: 0.1, MaxDowntimeSeconds: 2, MaxSlowdown: 0.2, MaxBandwidth: 50 << 20},
		"--max-slowdown 0.5%":                     {DowntimeSeconds: 0.1, MaxDowntimeSeconds: 2, MaxSlowdown: 0.005},
	} {
		want.Mode = api.MovePrecopy
		code, stdout, stderr := run("", splitArgs("migrate web "+line)...)
		if code != 0 || received != want || !strings.HasPrefix(stdout, "web runs on node node-b") {
			t.Errorf("migrate web %s: %d, %q, %q; requested %+v", line, code, stdout, stderr, received)
		}
	}
}

// TestMigrateWarnsOnce checks that a throttling warning is printed exactly once, whether the
// migration succeeds or fails.
func TestMigrateWarnsOnce(t *testing.T) {
	for _, end := range []string{`{"phase":"done","warnings":["slowed"]}`, `{"error":{"code":"failed","message":"it stays"}}`} {
		serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintln(w, `{"phase":"pre-copy","warnings":["slowed"]}`)
			fmt.Fprintln(w, end)
		}), nil)
		if _, _, stderr := run("", "migrate", "web"); strings.Count(stderr, "warning: slowed\n") != 1 {
			t.Errorf("before %s: %q", end, stderr)
		}
	}
}

// TestPrecopyProgressFitsLine checks that the progress of a pre-copy round fits in 80 columns.
func TestPrecopyProgressFitsLine(t *testing.T) {
	line := migrationProgress(api.Migration{
		VM: "web", Phase: "pre-copy", Progress: 1, MemoryProgress: 1, Rounds: 12,
		WrittenPerSecond: 150e6, LinkPerSecond: 110e6, ExpectedDowntimeSeconds: 1.25,
	})
	if len(line) >= 80 || !strings.Contains(line, "1.25 s") {
		t.Errorf("%d letters: %s", len(line), line)
	}
}

// TestInterruptedMigrationText checks the message after Ctrl-C. Once the guest has switched over,
// the message must not say that the guest stays on the source. During post-copy it must warn to
// keep the source node up.
func TestInterruptedMigrationText(t *testing.T) {
	for _, c := range [][3]string{
		{api.MovePostcopy, "pre-copy", "web stays where it was"},
		{api.MovePrecopy, "activation", "web belongs to node b. See"},
		{api.MovePostcopy, "activation", "Keep node a up"},
		{api.MovePostcopy, "post-copy", "Keep node a up"},
	} {
		if text := interruptedMigrationText("web", c[0], api.Migration{From: "a", To: "b", Phase: c[1]}); !strings.Contains(text, c[2]) {
			t.Errorf("%s, in %s: %s", c[0], c[1], text)
		}
	}
}
