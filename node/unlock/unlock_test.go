package unlock

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

func TestWait(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var lines strings.Builder
		log, unlocked := slog.New(slog.NewTextHandler(&lines, nil)), time.Now().Add(time.Hour)
		obstacle := func() string { return map[bool]string{true: "no-key"}[time.Now().Before(unlocked)] }
		stopped, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if Wait(stopped, log, obstacle) {
			t.Error("a service that is stopped while it waits would start")
		}
		if !Wait(t.Context(), log, obstacle) || time.Since(unlocked).Abs() > pollInterval || strings.Count(lines.String(), "no-key") != 2 {
			t.Errorf("%v after the unlocking:\n%s", time.Since(unlocked), &lines)
		}
	})
}

func TestOnlyALinkToNothingIsAnObstacle(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := errors.Join(os.Symlink("volume/state", "dangling"), os.Symlink("loop", "loop"), os.Symlink(".", "good")); err != nil {
		t.Fatal(err)
	}
	for dir, waits := range map[string]bool{"dangling/": true, "loop": false, "good": false, "new/state": false, "": false} {
		if reason := Obstacle(dir); (reason != "") != waits {
			t.Errorf("%s: %q", dir, reason)
		}
	}
}
