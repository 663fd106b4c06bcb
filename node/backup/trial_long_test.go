//go:build long

package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/vm/host"
)

// TestWeeklyRestoreTestPerTarget checks that an unreachable target does not delay the others, and
// is tested when it returns.
func TestWeeklyTrialOfEachPlace(t *testing.T) {
	b := newBench(t)
	b.Commands.Budget = &host.Budget{}
	one, dirs := b.snapshot("web", "first", noise(1, 1<<16)), map[string]string{}
	for _, place := range []string{"disk", "nas", "usb"} {
		dirs[place] = b.directory(place)
		b.backup(place, one)
		b.flip(dirs[place], "packs/*/*")
	}
	console := b.guest("web").Layout.SerialLog()
	b.must(os.MkdirAll(filepath.Dir(console), 0o700))
	b.must(os.WriteFile(console, []byte(login), 0o600))
	look := func(want string) {
		t.Helper()
		tryNext(t.Context(), b.Backups, time.Now())
		rows, err := b.Book.guests("web-uuid")
		b.must(err)
		var tried []string
		for _, r := range rows {
			if r.Tried != nil {
				tried = append(tried, r.Place)
			}
		}
		if got := strings.Join(tried, " "); got != want {
			t.Errorf("tried are %q, not %q", got, want)
		}
	}
	b.must(os.Rename(dirs["disk"], dirs["disk"]+".away"))
	look("nas")
	look("nas usb")
	look("nas usb")
	b.must(os.Rename(dirs["disk"]+".away", dirs["disk"]))
	look("disk nas usb")
}
