//go:build long

package console

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// newUserOfPair forms a pair with a witness among the given number of hosts, and opens a browser.
func newUserOfPair(t *testing.T, hosts int) *user {
	must(t, os.MkdirAll(*screenshotDir, 0o755))
	binary, files, err := lab.BuildVmctlAndGuest(t.Context(), "../../..", t.TempDir())
	must(t, err)
	l, err := lab.NewWithNodes(context.Background(), binary, hosts, t.Logf)
	must(t, err)
	t.Cleanup(func() { must(t, l.Close()) })

	for _, h := range l.Nodes() {
		must(t, h.WriteAgentConfig(noLoadAlarms))
	}
	must(t, l.FormCluster(t.Context()))

	u := &user{chromium: startChromium(t, l), Lab: l, t: t, files: files}
	u.vmctl(l.A, "ha", "timing", "6s")
	u.setViewport(1440, 850, "light")
	return u
}

func (u *user) openConsoleOf(h *lab.Host) {
	u.origin = h.Addr + ":7443"
	u.navigate(u.loginLink(h))
	u.awaitElement("h1", "")
}

// step runs a subtest in which the browser must log no error. After a failure, the next step gets a fresh page.
func (u *user) step(name string, run func()) {
	parent := u.t
	passed := parent.Run(name, func(t *testing.T) {
		u.t = t
		defer func() {
			for _, browserError := range u.browserErrors() {
				t.Error(browserError)
			}
		}()
		run()
	})

	u.t = parent
	if !passed {
		u.screenshot("failed-" + name)
		u.mustCall("Page.reload", nil)
		u.awaitNoElement("dialog, .job", "")
		u.awaitElement("h1", "")
	}
}

// confirmWithResult submits the dialog, whose job must succeed with a text.
func (u *user) confirmWithResult(want string) {
	u.t.Helper()
	u.confirm()
	if got := u.readText(".job:is(.good, .warn, .bad), dialog [role=alert]"); !strings.Contains(got, want) {
		u.t.Fatalf("the result %q lacks %q", got, want)
	}
	u.awaitJobs()
}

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
	must(t, os.Mkdir(u.Dir+"/nas", 0o700))
	u.vmctl(u.A, "backup", "target", "add", "nas", "dir:"+u.Dir+"/nas")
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

	exported := filepath.Join(u.Dir, "exported")
	must(u.t, os.Mkdir(exported, 0o755))
	u.openForm("card='Diverged disks'", "Export", "directory", exported)
	u.confirmWithResult("Written: " + exported)

	first := u.readText("[data-item^=Epoch] strong")
	u.submitForm("card='Diverged disks'", "Remove")
	u.awaitNoElement("[data-item^=Epoch]", first)
}

func (u *user) testFinishedJobs() {
	u.click("nav a", "Jobs")
	u.awaitElement("[data-card=Finished] [data-item='print: create a guest from a backup']", "done")
	u.awaitElement("[data-card=Finished] [data-item='till: remove diverged disks']", "on a")
	u.checkPage("finished-jobs")
}
