//go:build long

package console

import (
	"bufio"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestDefaultsOnThreeHosts opens each page as each role, and submits the forms with only their required fields. A fourth
// host is another site.
func TestDefaultsOnThreeHosts(t *testing.T) {
	u := tour{user: newUserOfPair(t, 4), name: "three", host: "a", submitted: formSet{}}
	u.command = func(args ...string) string { return strings.TrimSpace(u.vmctl(u.A, args...)) }
	u.origin = u.A.Addr + ":7443"
	u.begin()

	u.step("forms-new-host", func() { u.addHost(u.Node("c")) })
	u.createCounter(u.B, "counter", "--nic", "bridge=br0", "--display", "vnc")
	u.submitCommonForms()
	u.step("forms-upgrade", u.steerUpgrade)
	u.step("forms-second-site", u.recoverOtherSite)
	u.checkAllSubmitted()
	u.step("pages", u.visitAsEachRole)
}

// TestDefaultsInTheDemo does the same in `vmctl demo`, whose hosts have no bridge.
func TestDefaultsInTheDemo(t *testing.T) {
	binary, err := lab.BuildVmctl(t.Context(), "../../..", t.TempDir())
	must(t, err)
	socket, pid := startDemo(t, binary)
	browser := startChromiumAfter(t, `exec nsenter --net="$0" "$@"`, fmt.Sprintf("/proc/%d/ns/net", pid))

	u := tour{user: newUserOf(t, browser, &lab.Lab{VmctlPath: binary, Dir: t.TempDir()}), name: "demo", host: "node-a", submitted: formSet{}}
	u.command = func(args ...string) string {
		out, err := exec.Command(binary, append([]string{"--socket", socket}, args...)...).Output()
		must(u.t, err)
		return strings.TrimSpace(string(out))
	}
	u.command("ha", "timing", slowLease)
	u.origin = strings.Split(u.command("console", "enable"), "/")[2]
	u.begin()

	u.submitCommonForms()
	// The demo has no further host, no other site and no package manager.
	u.checkAllSubmitted("views/hosts.js addHost", "parts/recovery.js rehearse", "parts/recovery.js promote", "parts/recovery.js move",
		"views/upgrade.js start", "views/upgrade.js steer")
	u.step("pages", u.visitAsEachRole)
}

// startDemo runs the demo on a terminal, in a network of its own, until its guest is protected after the first failover.
func startDemo(t *testing.T, binary string) (socket string, pid int) {
	cmd := exec.Command("script", "-qefc", `ip link set lo up && stty cols 200 rows 50 && exec "$PROGRAM" demo`, "/dev/null")
	cmd.Env = append(cmd.Environ(), "PROGRAM="+binary, "SHELL=/bin/sh")
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGTERM}
	keyboard, err := cmd.StdinPipe()
	must(t, err)
	screen, err := cmd.StdoutPipe()
	must(t, err)
	must(t, cmd.Start())
	t.Cleanup(func() {
		_, _ = io.WriteString(keyboard, "q") // fails if the demo has ended, which Wait reports
		must(t, cmd.Wait())
	})

	var shown strings.Builder
	ready := regexp.MustCompile(`(?s)VMCTL_SOCKET=([\w/.-]+).*protected again`)
	for lines := bufio.NewScanner(screen); !ready.MatchString(shown.String()); {
		if !lines.Scan() {
			t.Fatalf("the demo has ended:\n%s", shown.String())
		}
		shown.WriteString(lines.Text() + "\n")
	}
	go func() { _, _ = io.Copy(io.Discard, screen) }()
	return ready.FindStringSubmatch(shown.String())[1], cmd.Process.Pid
}

// A tour visits a site that runs the guest counter.
type tour struct {
	*user
	name    string // of its pictures
	host    string
	command func(args ...string) string

	submitted formSet
}

func (u tour) begin() {
	u.mustCall("Profiler.enable", object{})
	u.mustCall("Profiler.startPreciseCoverage", object{})
	u.setViewport(1280, 850, "light")
	u.navigate(u.command("console", "enable"))
	u.awaitElement(".who", "root")
}

func (u tour) step(name string, run func()) {
	u.user.step(name, func() {
		defer u.noteSubmittedForms()
		run()
	})
}

func (u tour) submitCommonForms() {
	u.step("forms-hosts", u.prepareHosts)
	u.step("forms-settings", u.editGuest)
	u.step("forms-power", u.runGuest)
	u.step("forms-snapshots", u.useSnapshots)
	u.step("forms-backups", u.useBackups)
	u.step("forms-restore-test", u.testRestores)
	u.step("forms-removals", u.removeAll)
	u.step("forms-accounts", u.addAccounts)
	u.step("forms-selftest", u.runSelftest)
}

// press submits the form of a button in the guest's heading.
func (u tour) press(button string, values ...string) {
	u.t.Helper()
	u.click(".heading button", button)
	u.fillForm(values...)
	u.finishForm()
}

// saveUnchanged submits a form as it opens, for which there is no equivalent command.
func (u tour) saveUnchanged(within string) {
	u.t.Helper()
	u.openForm(within, "Edit")
	u.submit()
	u.awaitSuccess()
}

// awaitProtected asks the agent, because the page may still show the state before the last job.
func (u tour) awaitProtected() {
	u.t.Helper()
	must(u.t, lab.Eventually(u.t.Context(), waitTimeout, func() error {
		var state string
		err := u.eval(`fetch('/v1/vms/web').then(answer => answer.json()).then(guest => guest.protection.state)`, &state)
		if err == nil && state != api.ProtectionBoots {
			return fmt.Errorf("the protection of web is %s", state)
		}
		return err
	}))
}

func (u tour) start() {
	u.t.Helper()
	u.click(".heading button", "Start")
	u.awaitElement(".heading", "running on")
	u.awaitJobs()
}

func (u tour) prepareHosts() {
	u.addPool()
	u.submitForm("card=Devices", "Add a device", "name", "printer", "on-"+u.host, "usb:04b8:0202", "force", "")
	u.submitForm("item=printer", "Edit", "force", "")
	u.submitForm("card='Images on "+u.host+"'", "Upload", "file", u.createISO("tools.iso"))

	u.submitForm("card="+u.host, "Start maintenance")
	u.submitForm("card="+u.host, "End maintenance")
}

func (u tour) editGuest() {
	u.openPage("new")
	u.fill("name", "web")
	u.click("button", "Create on")
	u.awaitElement(".heading", "running on")
	u.openPage("guests/web/settings")
	for _, card := range []string{"General", "CPUs and memory", "Protection", "Limits", "Firewall"} {
		u.saveUnchanged("card='" + card + "'")
	}
	u.submitForm("card=General", "Rename")
	u.submitForm("card=Protection", "Edit", "stop-timeout", "1") // its firmware ignores the power button
	u.submitForm("card='CPUs and memory'", "Edit", "memory", "64M")
	u.submitForm("card='Pending changes'", "Discard")
	u.submitForm("card=NICs", "Add a NIC")
	u.press("Shut down")
	u.awaitElement(".heading", "stopped on")

	u.submitForm("card='CPUs and memory'", "Edit", "memory", "64M")
	u.saveUnchanged("card=NICs] [data-item")
	u.submitForm("card=NICs] [data-item", "Remove")
	u.submitForm("card=Devices", "Attach a device")
	u.submitForm("item=printer", "Edit")
	u.submitForm("item=printer", "Remove")
	u.submitForm("card=Disks", "Add a CD drive", "image", "tools.iso")
	u.submitForm("card=Disks", "Add a disk", "size", "8M")
	u.submitForm("card=Disks", "Add a disk", "size", "8M")
	u.submitForm("item=disk1", "Resize", "size", "+8M")
	u.awaitElement("[data-item=disk1]", "16")
	u.submitForm("item=disk1", "Move")
	u.awaitElement("[data-item=disk1]", "fast")
	u.saveUnchanged("card='Boot order'")
	u.submitForm("item=disk1", "Remove", "erase", "")
}

func (u tour) runGuest() {
	u.start()
	u.click(".drive button", "Insert")
	u.fillForm("image", "tools.iso")
	u.finishForm()
	u.press("Reset")
	u.press("Reboot")

	u.openPage("guests/web")
	u.awaitProtected()
	u.press("Migrate")
	u.awaitProtected()
	u.submitForm("card='Failover drill'", "Run a drill", "abrupt", "")
	u.awaitProtected()
	u.awaitElement("[data-card='Failover drill']", "Last drill")
	u.exportAndRemoveDivergedDisks()

	u.openPage("guests")
	u.click("[data-row=web] input", "")
	for _, action := range []string{"Migrate", "Take a snapshot", "Force off", "Start"} {
		u.click(".bulk button", action)
		u.finishForm()
	}
}

func (u tour) useSnapshots() {
	u.openPage("guests/web/snapshots")
	u.click("button", "Take a snapshot")
	u.fillForm("name", "first")
	u.finishForm()
	u.submitForm("snapshot=first", "Restore")
	u.submitForm("snapshot=first", "Clone", "name", "copy")
	u.submitForm("snapshot=first", "Attach")
	u.press("Force off")
	u.awaitElement(".heading", "stopped on")

	u.openPage("guests/web/settings")
	u.submitForm("item=stored1", "Detach")
	u.press("Clone", "name", "twin")
	u.openPage("guests/web/snapshots")
	u.submitForm("snapshot=first", "Remove")
	u.openPage("jobs")
	u.awaitElement("[data-card=Finished]", "web: remove snapshot first")

	exported := filepath.Join(u.Dir, "twin.vmctl")
	u.command("export", "twin", exported)
	u.openPage("hosts")
	u.importTwin(u.host, exported)
}

func (u tour) useBackups() {
	u.addTarget()
	u.submitForm("card=Schedules", "Add a schedule")
	u.submitForm("card=Schedules] [data-item", "Edit")
	u.submitForm("card=Schedules] [data-item", "Remove")
	u.submitForm("item=web", "Back up")
	u.submitForm("item=nas", "Check")

	u.openPage("guests/web/backups")
	u.submitForm("card=Backups", "Restore")
	u.submitForm("card=Backups", "Remove", "force", "")
}

// testRestores verifies a backup of counter, which shows no login prompt, and cancels a second test that waits in vain.
func (u tour) testRestores() {
	u.openPage("guests/counter/backups")
	u.awaitElement("h1", "counter")
	u.submitForm("card=Backups", "Back up")
	u.submitForm("card=Backups", "Verify", "prompt", counterPrompt)

	u.noteSubmittedForms()
	u.beginRestoreTest("counter", "never printed")
	u.submitForm("item='counter: run a restore test'", "Cancel the job")
	u.awaitElement("[data-card=Finished] [data-item='counter: run a restore test']", "cancelled")
}

func (u tour) removeAll() {
	for _, name := range []string{"copy", "twin", "web"} {
		u.openPage("guests/" + name)
		u.awaitElement("h1", name)
		u.press("Remove", "name", name)
	}
	u.discardErrors("404") // a page may have asked for a removed guest

	u.openPage("backups")
	u.submitForm("item=nas", "Remove")
	u.openPage("hosts")
	for _, item := range []string{"printer", "tools.iso", "fast on " + u.host} {
		u.submitForm("item='"+item+"'", "Remove")
	}
}

var roles = []string{"administer", "operate", "look"}

func (u tour) addAccounts() {
	u.openPage("access")
	u.newToken("robot")
	u.storeSecret()
	u.submitForm("account=robot", "Remove")

	for _, role := range roles {
		u.addUser(role, role)
	}
	u.click("[data-account=look] button", "Add a second factor")
	u.scanKey()
	u.submit()
	u.storeSecret()
	u.submitForm("account=look", "Remove second factor")
	u.awaitElement("[data-account=look] button", "Add a second factor")
	u.submitForm("account=look", "Edit")

	u.openPage("jobs")
	u.awaitElement("[data-card=Finished]", "robot: create a token")
}

func (u tour) runSelftest() {
	u.openPage("hosts/checks")
	u.submitForm("card='Self-test of "+u.host+"'", "Run the self-test")
}

func (u tour) visitAsEachRole() {
	pages := strings.Fields("guests hosts hosts/checks hosts/upgrade backups backups/sites jobs timeline timeline/report new access account")
	for tab := range strings.FieldsSeq("summary screen serial graphs settings snapshots backups events") {
		pages = append(pages, "guests/counter/"+tab)
	}

	for _, role := range roles {
		u.click("[aria-label='Log out']", "")
		u.logIn(role, password)
		for _, page := range append(pages, "") {
			u.openPage(page)
			must(u.t, u.eval(nextPaintScript, nil))
			u.awaitElement("h1", "")
			u.awaitElement("main :is(.card, .empty, .glass, .picture)", "")
			u.awaitNoElement("main [role=alert]", "")
			if found := u.axeViolations(); len(found) > 0 {
				u.t.Errorf("%s as %s: %s", page, role, strings.Join(found, "\n"))
			}
		}
		u.screenshot(u.name + "-" + role)
	}
	u.discardErrors("401")
}
