//go:build long

package console

import (
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestConsoleInAnOutage rehearses the loss of a host, and then gets through a real one. Only the preparation uses commands.
func TestConsoleInAnOutage(t *testing.T) {
	u := newUserOfPair(t, 2)
	for name, flags := range map[string][]string{
		"till":  {"--protection", "resume", "--start", "--nic", "bridge=br0", "--ip", lab.GuestAddr + "/24", "--description", xssPayload},
		"files": {"--protection", "restart"},
		"print": {"--protection", "none", "--start"},
	} {
		_, err := u.A.CreateFirmwareGuest(t.Context(), name, flags...)
		must(t, err)
	}
	u.vmctl(u.A, "backup", "target", "add", "nas", u.newDir("nas", 0o700))
	u.vmctl(u.A, "backup", "run", "print")
	u.openConsoleOf(u.B)

	u.step("table", u.testFiguresInTheTable)
	u.step("drill", u.testDrill)
	u.step("dead-host", u.testDeadHost)
	u.step("diverged", u.testDivergedDisks)
	u.step("jobs", u.testFinishedJobs)
}

func (u *user) testFiguresInTheTable() {
	u.click("nav a", "Guests")
	u.awaitElement("[data-row=till] [data-column=address]", lab.GuestAddr)
	u.awaitElement("[data-row=till] [data-column=load]", "%")
	u.awaitNoElement("[data-row=till] [data-column=uptime]", "–")
	u.awaitElement("[data-row=print] [data-column=backup]", "ago")

	u.click("th button", "Backup")
	u.awaitRows("print files till")
	u.checkPage("guests")
}

func (u *user) testDrill() {
	u.openPage("guests/till")
	u.awaitElement(".tabs [aria-current]", "Summary")
	u.awaitElement(".badge", "ready to resume")
	u.openForm("card='Failover drill'", "Run a drill")
	u.checkPage("drill")
	u.confirmWithResult("It is back on a.")

	u.awaitElement(".heading", "running on a")
	u.awaitElement(".badge", "ready to resume")
	u.awaitElement("main", xssPayload)
	u.awaitNoElement("main img", "")
}

func (u *user) testDeadHost() {
	u.openPage("")
	u.awaitElement("h1", "Healthy")
	must(u.t, u.A.PowerCut(u.t.Context()))
	u.awaitElement("[data-guest=till][data-host=b]", "running")
	u.awaitElement("[data-incident=a]", "print")
	u.checkPage("dead-host")

	u.openPage("guests/print/backups")
	u.submitForm("card=Backups", "Restore", "as", "print2", "instant", "")
	u.openPage("guests/print2")
	u.awaitElement(".heading", "running on b")

	u.testSupportArchive()

	u.openPage("guests/files")
	u.click(".heading button", "Start")
	u.awaitElement(".heading", "running on b")
}

func (u *user) testSupportArchive() {
	downloads := u.t.TempDir()
	u.mustCall("Page.setDownloadBehavior", object{"behavior": "allow", "downloadPath": downloads})
	u.openPage("hosts/checks")
	u.click("button", "Download")
	u.awaitElement(".job .note", "node a is missing")

	archive := filepath.Join(downloads, u.readText(".job p.quiet"))
	must(u.t, lab.Eventually(u.t.Context(), 20*time.Second, func() error {
		return exec.Command("tar", "-tzf", archive, "--wildcards", "*/b/status.json").Run()
	}))
}

func (u *user) testDivergedDisks() {
	must(u.t, u.A.PowerOn(u.t.Context()))
	u.openPage("guests/till")
	u.awaitElement(".badge", "ready to resume")
	u.awaitElement("[data-item^=Epoch]", "on a")
	u.checkPage("summary")

	u.exportAndRemoveDivergedDisks()
}

func (u *user) testFinishedJobs() {
	u.click("nav a", "Jobs")
	u.awaitElement("[data-card=Finished] [data-item='print: create a guest from a backup']", "done")
	u.awaitElement("[data-card=Finished] [data-item='till: remove diverged disks']", "on a")
	u.checkPage("finished-jobs")
}
