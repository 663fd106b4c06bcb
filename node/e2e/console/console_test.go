//go:build long

package console

import (
	"context"
	"flag"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/e2e/lab"
)

var (
	browser  = flag.String("console.browser", "chromium", "the browser's program")
	axeCore  = flag.String("console.axe", "", "the file axe.min.js of axe-core")
	pictures = flag.String("console.pictures", "../../../dist/console", "the directory for pictures of the pages")
)

// noLoadAlarms disables the load alarms, because the browser takes CPU time from the hosts.
const noLoadAlarms = "thresholds: {host-cpu: 100, guest-cpu: 100, memory-pressure: 100, disk-full: 0s, disk-latency: 0s, checkpoint-age: 0s}\n"

// TestConsole runs one browser session, mostly against the console of host b. The steps build on
// each other, so the test ends at the first step that fails fatally.
func TestConsole(t *testing.T) {
	if *axeCore == "" {
		t.Fatal("`make test-console` brings a browser and axe-core, and runs this")
	}
	root, err := filepath.Abs("../../..")
	must(t, err)
	must(t, os.MkdirAll(*pictures, 0o755))
	binary, files, err := lab.Build(t.Context(), root, t.TempDir())
	must(t, err)
	l, err := lab.New(context.Background(), binary, t.Logf)
	must(t, err)
	t.Cleanup(func() { must(t, l.Close()) })
	for _, h := range []*lab.Host{l.A, l.B} {
		must(t, h.Configure(noLoadAlarms))
	}
	u := &user{chromium: startChromium(t, l), Lab: l, t: t, files: files}
	for _, step := range []struct {
		name string
		take func()
	}{
		{"a host alone", u.startsAlone}, {"log in by the link", u.logsIn}, {"make a guest", u.creates},
		{"type on its serial line", u.usesSerial}, {"type on its screen", u.usesScreen},
		{"change its CD", u.changesCD}, {"take snapshots", u.takesSnapshots}, {"move it", u.moves}, {"ask what if", u.asksWhatIf},
		{"pull the plug", u.pullsThePlug}, {"restore a snapshot", u.restores}, {"graphs", u.seesGraphs}, {"power", u.switchesPower},
		{"users and tokens", u.makesAccounts}, {"lose the console's host", u.losesContact}, {"take over by hand", u.promotes},
	} {
		var through bool
		t.Run(step.name, func(t *testing.T) {
			u.t = t
			defer func() {
				for _, complaint := range u.complaints() {
					t.Error(complaint)
				}
				if !through {
					u.picture("failed")
				}
			}()
			step.take()
			through = true
		})
		if !through {
			return
		}
	}
}
