//go:build long

package console

import (
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"testing"

	"vmctl/snapshot/repository/damagetest"
)

// TestConsoleEveryDay submits forms with their defaults, with bad input and after a change behind their backs.
func TestConsoleEveryDay(t *testing.T) {
	u := newUserOfPair(t, 2)
	_, err := u.B.CreateFirmwareGuest(t.Context(), "till", "--disk", "image="+u.files.Disk, "--protection", "none", "--start")
	must(t, err)
	u.openConsoleOf(u.B)

	u.step("defaults", u.testDefaultsOfANewGuest)
	u.step("stale-dialogs", u.testStaleDialogs)
	u.step("stale-settings", u.testStaleSettings)
	u.step("pending", u.testWithdrawPendingChange)
	u.step("schedules", u.testSchedules)
	u.step("repair", u.testCheckWithRepair)
	u.step("stored-disks", u.testStoredDisks)
	u.step("failed-page", u.testFailedPage)
	u.step("secrets", u.testSecretsAndSessions)
	u.step("own-account", u.testOwnAccount)
}

func (u *user) testDefaultsOfANewGuest() {
	image := filepath.Join(u.Dir, "large.qcow2")
	must(u.t, exec.Command("qemu-img", "create", "-q", "-f", "qcow2", image, "11G").Run())

	u.testChoiceOfABridge()
	u.click("button", "Upload an image")
	u.fillForm("file", image)
	u.finishForm()
	u.awaitElement(".code pre", "--disk image=large.qcow2")

	u.click("button", "Upload an image")
	u.fillForm("file", image)
	u.confirm()
	u.awaitErrorAt("file", "already exists")
	u.click("dialog button", "Cancel")

	var status int
	must(u.t, u.eval(`fetch('/v1/images/upload?name=large.qcow2&if_absent=true', {method: 'PUT', body: 'x'}).then(answer => answer.status)`, &status))
	if status != http.StatusConflict {
		u.t.Errorf("the agent answers a second upload with the status %d", status)
	}
	u.discardErrors("409")

	u.fill("name", "web")
	u.openPage("hosts")
	u.awaitElement("h1", "Hosts")
	u.openPage("new")
	u.awaitElement(".code pre", "vm create web")
	for _, bad := range [][3]string{{"memory", "lots", "unknown unit"}, {"size", "1G", "cannot shrink"}} {
		u.fill(bad[0], bad[1])
		u.click("button", "Create on b")
		u.awaitErrorAt(bad[0], bad[2])
		u.screenshot("refused-" + bad[0])
		u.fill(bad[0], "")
	}
	u.discardErrors("400")

	u.fill("image", "")
	u.click("button", "Create on b")
	u.awaitElement(".heading", "running on b")
	u.awaitJobs()
	u.vmctl(u.B, "vm", "kill", "web")
}

// testChoiceOfABridge begins like the command line, without a network, and guesses none of several bridges.
func (u *user) testChoiceOfABridge() {
	must(u.t, exec.Command("ip", "-n", u.B.NetNamespace(), "link", "add", "admin0", "type", "bridge").Run())
	u.openPage("new")
	u.awaitElement("input[value=restart]:checked", "")
	u.awaitElement("[name=network] option", "Bridged")
	u.awaitNoElement(".code pre", "--nic")

	u.choose("[name=network]", "bridge")
	u.awaitElement("[name=bridge]:invalid", "admin0")
	u.choose("[name=network]", "none")
}

// testStaleSettings changes what the dialog of a disk and that of the firewall stand for.
func (u *user) testStaleSettings() {
	u.vmctl(u.B, "vm", "create", "db", "--memory", "32M", "--disk", "8M", "--nic", "bridge=br0", "--allow-in", "tcp:22", "--protection", "none")
	u.openPage("guests/db/settings")

	u.openForm("item=disk0", "Remove", "erase", "")
	u.vmctl(u.B, "vm", "disk", "rm", "db", "disk0", "--delete")
	u.vmctl(u.B, "vm", "disk", "add", "db", "8M")
	u.confirmWithRefusal("Nothing was done")

	u.openForm("card=Firewall", "Edit", "allow_in", "tcp:22 tcp:443")
	u.vmctl(u.B, "vm", "set", "db", "--allow-in", "tcp:80")
	u.confirmWithRefusal("Nothing was done")

	u.openForm("item=disk0", "Remove")
	u.awaitElement("dialog h2", "disk0 of db")
	must(u.t, u.eval("history.back()", nil))
	u.awaitNoElement("dialog", "")
	u.vmctl(u.B, "vm", "rm", "db")
	u.discardErrors("409", "404")
}

func (u *user) testStaleDialogs() {
	u.awaitElement(".heading", "stopped on b")
	u.click(".heading button", "Migrate to a")
	u.vmctl(u.B, "migrate", "web", "--to", "a")
	u.confirmWithRefusal("on node a already")
	u.discardErrors("409")

	u.click(".heading button", "Remove")
	u.fill("name", "web")
	u.vmctl(u.A, "vm", "rename", "web", "shop")
	u.confirmWithRefusal("Nothing was done")

	u.awaitElement("h1", "shop")
	u.click(".tabs a", "Events")
	u.awaitElement(".events", "web created")

	u.vmctl(u.A, "vm", "rm", "shop")
	u.vmctl(u.B, "vm", "create", "shop", "--memory", "32M")
	u.awaitElement(".events", "shop created")
	u.awaitNoElement(".events", "renamed")
	u.discardErrors("409", "404") // the page may have asked for the removed guest
}

func (u *user) testWithdrawPendingChange() {
	u.openPage("guests/till/settings")
	u.openForm("card='CPUs and memory'", "Edit", "memory", "180M")
	u.vmctl(u.B, "vm", "set", "till", "--memory", "200M", "--pending")
	u.confirmWithRefusal("somebody has changed its settings")
	u.discardErrors("409")

	u.awaitElement("[data-card='Pending changes']", "200MiB")
	u.openForm("card=Limits", "Edit", "io-write", "50M", "io-read", "fast")
	u.submit()
	u.awaitErrorAt("io-read", "unknown unit")
	u.awaitNoElement("dialog [role=alert]", "line 1")
	u.discardErrors("400")
	u.fill("io-read", "")
	u.confirmWithResult("Done.")

	memory := u.readText("[data-card='CPUs and memory'] dd:nth-of-type(2)")
	u.submitForm("card='CPUs and memory'", "Edit", "memory", memory)
	u.awaitNoElement("[data-card='Pending changes']", "")
}

func (u *user) testSchedules() {
	u.vmctl(u.B, "backup", "target", "add", "nas", u.newDir("nas", 0o700))
	u.openPage("backups")
	u.openForm("card=Schedules", "Add a schedule", "vm", "till", "schedule", "sometimes")
	u.confirm()
	u.awaitErrorAt("schedule", "sometimes")
	u.checkPage("schedule-refused")
	u.discardErrors("400")
	u.fill("schedule", "02:00,14:00")
	u.confirmWithResult("means the minutes")
	u.awaitElement("[data-item='till to nas']", "next on")

	u.openForm("card=Schedules", "Add a schedule")
	u.vmctl(u.B, "backup", "run", "--schedule", "yearly")
	u.confirm()
	u.awaitErrorAt("vm", "already has one")
	u.click("dialog button", "Cancel")
	u.discardErrors("409")
}

func (u *user) testCheckWithRepair() {
	u.openPage("guests/till/backups")
	u.awaitElement("[data-card=Schedules]", "till")
	u.vmctl(u.B, "snapshot", "create", "till", "plain", "--no-memory")
	u.vmctl(u.B, "backup", "run", "till", "--no-memory")
	u.awaitElement("[data-card=Backups] .item", "disks only")

	damagetest.RotLargestPack(u.t, u.Dir+"/nas")
	u.openPage("backups")
	u.openForm("item=nas", "Check", "read", "")
	u.confirm()
	u.awaitElement(".job.warn", "repaired. Examine")
	u.checkPage("repaired")
	u.openPage("timeline")
	u.awaitElement(".events", "repository-repaired")
}

func (u *user) testStoredDisks() {
	u.openPage("guests/till/backups")
	u.openForm("card=Backups", "Attach")
	u.confirmWithResult("read-only")
	u.openPage("guests/till/settings")
	u.vmctl(u.B, "vm", "kill", "till") // its firmware releases no disk
	u.click(".heading button", "Start")
	u.awaitElement("dialog", "could boot from the attached disk")
	u.click("dialog button", "Cancel")
	u.submitForm("item=stored1", "Detach")
	u.vmctl(u.B, "vm", "start", "till")
	u.awaitElement(".heading", "running on b")

	u.openPage("guests/till/snapshots")
	u.openForm("snapshot=plain", "Restore")
	u.awaitElement("dialog", "powered off")
	u.checkPage("restore")
	u.confirmWithResult("till boots")

	u.waitUntil(`[...document.querySelectorAll('.heading [aria-disabled]')].some(e => e.textContent === 'Remove' && e.title.includes('not stopped'))`)
	u.vmctl(u.B, "vm", "rm", "till", "--force")
	u.awaitElement("h1", "No guest is named")
	u.openPage("backups")
	u.awaitElement("[data-item='till, plain']", "disks only")
	u.checkPage("removed-guest")
	u.submitForm("item='till (removed) to nas'", "Remove")
	u.submitForm("item='till, plain'", "Clone", "name", "till2")
	u.submitForm("item='till, plain'", "Remove")
	u.awaitNoElement("[data-item='till, plain']", "")
	u.discardErrors("404")
}

// testFailedPage takes a function away that only the table of guests and the lists of events use.
func (u *user) testFailedPage() {
	u.openPage("hosts")
	u.awaitElement("h1", "Hosts")
	must(u.t, u.eval("window.groupBy = Map.groupBy, delete Map.groupBy", nil))
	u.openPage("guests")
	u.awaitElement("main [role=alert]", "This page has failed")
	u.openPage("hosts")
	u.awaitElement("h1", "Hosts")
	must(u.t, u.eval("void (Map.groupBy = groupBy)", nil))
	u.takeEvents() // the console logs the fault
}

func (u *user) logIn(name, secret string) {
	u.t.Helper()
	u.awaitElement("button", "Log in")
	u.fill("name", name)
	u.fill("secret", secret)
	u.pressKey("Enter", 13, 0)
	u.awaitElement(".who", name)
}

func (u *user) testSecretsAndSessions() {
	u.openPage("access")
	u.addUser("anna", "administer")
	u.addUser("ben", "look")

	u.newToken("first")
	for range 3 {
		u.pressKey("Escape", 27, 0)
	}
	u.awaitElement("dialog[open] pre", "vmctl_")
	u.waitUntil(`!dispatchEvent(new Event('beforeunload', {cancelable: true}))`)
	u.checkPage("secret")

	u.click("dialog button", "I have stored")

	// The secret of an ended session is hidden, and waits for its own user.
	u.click("[aria-label='Log out']", "")
	u.logIn("anna", password)
	u.openPage("access")
	u.newToken("second")
	secret := u.readText("dialog[open] pre")
	must(u.t, u.eval(`void fetch('/session', {method: 'DELETE'})`, nil))
	u.awaitElement(".login .note", "Log in here as anna")
	u.awaitNoElement("body", secret)
	u.checkPage("secret-waits")
	u.logInAsAnna()
	u.awaitElement("dialog[open] pre", secret)
	u.click("dialog button", "I have stored")
	u.awaitElement("[data-account=second]", "")

	// Another tab shares the cookie, so this page meets no expired session.
	u.newToken("third")
	must(u.t, u.eval(fmt.Sprintf(`void fetch('/session', {method: 'POST', body: JSON.stringify({name: 'ben', secret: %q})})`, password), nil))
	u.logIn("ben", password)
	u.waitUntil(`!document.querySelector('dialog, .job')`)
	u.discardErrors("401")
}

func (u *user) testOwnAccount() {
	const next = "a new password of ben"
	u.openPage("account")
	u.openForm("card=Password", "Change the password", "password", "a wrong password", "secret", next, "again", next)
	u.click("dialog button", "Save")
	u.awaitErrorAt("password", "present password is wrong")
	u.fill("password", password)
	u.click("dialog button", "Save")
	u.logIn("ben", next)

	u.click("[aria-label='Log out']", "")
	u.logIn("anna", password)
	u.openPage("access")
	u.openForm("account=anna", "Edit", "role", "look")
	u.confirmWithRefusal("only admin")
	u.submitForm("account=ben", "Edit", "role", "operate")

	u.click("[aria-label='Log out']", "")
	u.logIn("ben", next)
	u.openPage("guests/till2/backups")
	u.awaitElement("[data-card=Backups]", "never backed up")
	u.openForm("card=Backups", "Back up")
	u.awaitElement("dialog select[name=place]", "nas")
	u.confirmWithResult("in nas")
	u.discardErrors("401", "403", "409")
}
