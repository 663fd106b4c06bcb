//go:build long

package console

import (
	"flag"
	"testing"
)

var (
	browser       = flag.String("console.browser", "chromium", "the browser's program")
	axeCore       = flag.String("console.axe", "", "the file axe.min.js of axe-core")
	screenshotDir = flag.String("console.pictures", "../../../dist/console", "the directory for pictures of the pages")
)

// TestConsole runs one browser session, mostly against the console of host b. The steps build on
// each other, so the test ends at the first step that fails fatally.
func TestConsole(t *testing.T) {
	if *axeCore == "" && *readmeHistory == 0 {
		t.Fatal("run this test with `make test-console`, which provides a browser and axe-core")
	}
	u := newUser(t, 2)
	if *readmeHistory > 0 {
		u.takeReadmePicture(*readmeHistory, "../../../docs/images/console.png")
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
		if !u.tryStep(step.name, step.run) {
			return
		}
	}
}

// TestConsoleOfAGrownCluster uses the console of a node that has neither the guest nor its replica.
func TestConsoleOfAGrownCluster(t *testing.T) {
	u := newUser(t, 4)
	defer u.discardErrors()
	must(t, u.FormGrownCluster(t.Context()))
	u.vmctl(u.A, "ha", "timing", slowLease)
	_, err := u.A.CreateFirmwareGuest(t.Context(), "till", "--start", "--protection", "resume", "--replica-on", "b")
	must(t, err)
	u.openConsoleOf(u.Node("d"))
	u.awaitElement("[data-guest=till][data-host=a]", "Replica on b: ready to resume")
	u.click("[data-plug=a]", "")
	u.awaitElement("[data-fate=resumes]", "till resumes on b")
	u.checkPage("cluster")

	u.click("[data-guest=till]", "")
	u.click("button", "Migrate")
	u.choose("dialog [name=to]", "c")
	u.awaitElement("dialog pre", "vmctl migrate till --to c")
	u.click("dialog button.primary", "Migrate")
	u.awaitElement(".job", "Migrated to c")
	u.click("nav a", "Cluster")
	u.awaitElement("[data-guest=till][data-host=c]", "running")
}
