//go:build long

package console

import (
	"context"
	"flag"
	"os"
	"path/filepath"
	"testing"

	"vmctl/packaging/lab"
)

var (
	browser       = flag.String("console.browser", "chromium", "the browser's program")
	axeCore       = flag.String("console.axe", "", "the file axe.min.js of axe-core")
	screenshotDir = flag.String("console.pictures", "../../../dist/console", "the directory for pictures of the pages")
)

// noLoadAlarms disables the load alarms, because the browser takes CPU time from the hosts.
const noLoadAlarms = "thresholds: {host-cpu: 100, guest-cpu: 100, memory-pressure: 100, disk-full: 0s, disk-latency: 0s, checkpoint-age: 0s}\n"

// TestConsole runs one browser session, mostly against the console of host b. The steps build on
// each other, so the test ends at the first step that fails fatally.
func TestConsole(t *testing.T) {
	if *axeCore == "" && *readmeHistory == 0 {
		t.Fatal("run this test with `make test-console`, which provides a browser and axe-core")
	}
	root, err := filepath.Abs("../../..")
	must(t, err)
	must(t, os.MkdirAll(*screenshotDir, 0o755))
	binary, files, err := lab.BuildVmctlAndGuest(t.Context(), root, t.TempDir())
	must(t, err)
	l, err := lab.New(context.Background(), binary, t.Logf)
	must(t, err)
	t.Cleanup(func() { must(t, l.Close()) })
	for _, h := range []*lab.Host{l.A, l.B} {
		must(t, h.WriteAgentConfig(noLoadAlarms))
	}
	u := &user{chromium: startChromium(t, l), Lab: l, t: t, files: files}
	if *readmeHistory > 0 {
		u.takeReadmePicture(*readmeHistory, filepath.Join(root, "docs", "images", "console.png"))
		return
	}
	for _, step := range []struct {
		name string
		run  func()
	}{
		{"standalone host", u.testStandaloneHost}, {"login link", u.testLoginLink}, {"copies", u.testCopies}, {"create a guest", u.testCreateGuest},
		{"serial console", u.testSerialConsole}, {"VNC screen", u.testScreen},
		{"change the CD", u.testChangeCD}, {"hosts", u.testHostsPage}, {"edit a guest", u.testEditGuest}, {"backups", u.testBackups},
		{"take snapshots", u.testTakeSnapshots}, {"live migration", u.testMigration}, {"what-if simulation", u.testWhatIf},
		{"failover", u.testFailover}, {"restore a snapshot", u.testRestoreSnapshot}, {"graphs", u.testGraphs}, {"power", u.testPowerButtons},
		{"users and tokens", u.testAccounts}, {"lose the console's host", u.testConsoleHostLost}, {"manual failover", u.testManualFailover},
	} {
		var completed bool
		t.Run(step.name, func(t *testing.T) {
			u.t = t
			defer func() {
				for _, browserError := range u.browserErrors() {
					t.Error(browserError)
				}
				if !completed {
					u.screenshot("failed")
				}
			}()
			step.run()
			completed = true
		})
		if !completed {
			return
		}
	}
}

// TestConsoleOfAGrownCluster uses the console of a node that has neither the guest nor its replica.
func TestConsoleOfAGrownCluster(t *testing.T) {
	binary, files, err := lab.BuildVmctlAndGuest(t.Context(), "../../..", t.TempDir())
	must(t, err)
	l, err := lab.NewWithNodes(context.Background(), binary, 4, t.Logf)
	must(t, err)
	t.Cleanup(func() { must(t, l.Close()) })
	for _, h := range l.Nodes() {
		must(t, h.WriteAgentConfig(noLoadAlarms))
	}
	must(t, l.FormGrownCluster(t.Context()))
	outsider := l.Node("d")
	u := &user{chromium: startChromium(t, l), Lab: l, t: t, files: files, origin: outsider.Addr + ":7443"}
	u.vmctl(l.A, "ha", "timing", "4s")
	_, err = l.A.CreateFirmwareGuest(t.Context(), "till", "--start", "--protection", "resume", "--replica-on", "b")
	must(t, err)
	u.setViewport(1440, 850, "light")
	u.navigate(u.loginLink(outsider))
	u.awaitElement("[data-guest=till][data-host=a]", "Replica on b: ready to resume")
	u.click("[data-plug=a]", "")
	u.awaitElement("[data-fate=resumes]", "till resumes on b")
	u.checkPage("cluster")

	u.click("[data-guest=till]", "")
	u.click("button", "Migrate")
	u.waitUntil(`(e => e && (e.value = 'c') && e.dispatchEvent(new Event('input', {bubbles: true})))(document.querySelector('dialog [name=to]'))`)
	u.awaitElement("dialog pre", "vmctl migrate till --to c")
	u.click("dialog button.primary", "Migrate")
	u.awaitElement(".job", "Migrated to c")
	u.click("nav a", "Cluster")
	u.awaitElement("[data-guest=till][data-host=c]", "running")
	for _, browserError := range u.browserErrors() {
		t.Error(browserError)
	}
}
