//go:build long

package e2e

import (
	"context"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestOnlyRestoreTestGuestsAreRemoved kills the agent during a restore test. The next agent must
// remove the temporary guest, but not a user's guest with a similar name.
func TestOnlyRestoreTestGuestsAreRemoved(t *testing.T) {
	b := newTestbed(t, "--protection", "none")
	_, err := b.A.RunVmctl(t.Context(), "backup", "place", "add", "usb", "dir:"+t.TempDir(), "--key-file", filepath.Join(t.TempDir(), "key"))
	b.must(err)
	b.runBackup(b.A)
	const userGuest = "backup-test-database"
	_, err = b.A.RunVmctl(t.Context(), "backup", "restore", lab.GuestName, "--as", userGuest)
	b.must(err)
	names := func(ctx context.Context) string {
		list, err := b.A.API().VMs(ctx)
		b.must(err)
		var all []string
		for _, v := range list {
			all = append(all, v.Name)
		}
		return strings.Join(all, " ")
	}
	done := make(chan error, 1)
	go func() {
		_, err := b.A.RunVmctl(t.Context(), "backup", "test", lab.GuestName, "--console", "what it never says")
		done <- err
	}()
	waitForCount := func(want int) {
		t.Helper()
		b.must(lab.Eventually(t.Context(), 30*time.Second, func() error {
			if all := names(t.Context()); strings.Count(all, "backup-test-") != want {
				return api.Errorf(api.Failed, "there are %s", all)
			}
			return nil
		}))
	}
	waitForCount(2)
	b.must(b.A.KillAgent())
	<-done
	b.must(b.A.StartAgent(t.Context()))
	waitForCount(1)
	if all := names(t.Context()); !strings.Contains(all, userGuest) {
		t.Errorf("the user's guest was removed; remaining guests: %s", all)
	}
}
