//go:build long

package console

import (
	"strings"
	"testing"
	"time"
)

// TestConsoleForUpkeep checks the hosts, edits a guest's boot order and lock, and enrols a second factor.
func TestConsoleForUpkeep(t *testing.T) {
	u := newUserOfPair(t, 2)
	_, err := u.A.CreateFirmwareGuest(t.Context(), "till", "--cdrom", u.createISO("rescue.iso"), "--protection", "none")
	must(t, err)
	u.openConsoleOf(u.B)

	u.step("checks", u.testChecks)
	u.step("upgrade", u.testUpgradeForm)
	u.step("upgrade-plan", u.testUpgradePlan)
	u.step("boot-order", u.testBootOrder)
	u.step("lock", u.testLock)
	u.step("second-factor", u.testEnrolment)
}

func (u *user) testChecks() {
	u.click("nav a", "Hosts")
	u.click(".sections a", "Checks")
	u.submitForm("card='Self-test of a'", "Run the self-test")
	u.awaitElement("[data-card='Self-test of a'] .findings", "failover")

	u.click("[data-card='Doctor on b'] button", "Examine")
	u.awaitElement("[data-card='Doctor on b'] .findings", "path to a")
	u.awaitJobs()
	u.checkPage("checks")
}

// testUpgradeForm stops at a refusal, because the lab's hosts share the packages of the machine that runs the test.
func (u *user) testUpgradeForm() {
	u.openPage("hosts/upgrade")
	u.awaitElement("[data-item=a]", "vmctl ")
	u.openForm("card='Rolling upgrade'", "Start an upgrade", "to", "9.9.9", "window", "2001-01-01 02:00")
	u.click("dialog button.primary", "")
	u.awaitElement("dialog [role=alert]", "window")
	u.discardErrors("400")
	u.checkPage("upgrade")
	u.click("dialog button", "Cancel")
}

// testUpgradePlan renders a plan, because the lab's hosts cannot follow one.
func (u *user) testUpgradePlan() {
	text := u.render("/views/upgrade.js", "Progress", `{ plan: {
	  id: 'new', state: 'halted', reason: '<b>no room</b>', started: '2027-01-03T02:00:00Z', stages: ['0.5.0'], options: { system: true },
	  hosts: [{ node: 'a', plan: 'new', step: 'installing' }, { node: 'b', plan: 'old', step: 'done', silent: true }],
	} }`)

	for part, want := range map[string]bool{"<b>no room</b>": true, "To 0.5.0, with the system": true, "installing": true, "unreachable": true, "done": false} {
		if strings.Contains(text, part) != want {
			u.t.Errorf("%q has %q: %t", text, part, !want)
		}
	}
}

func (u *user) testBootOrder() {
	u.openPage("guests/till/settings")
	u.submitForm("card='Boot order'", "Edit", "boot0", "cdrom", "boot1", "disk0")
	u.awaitElement("[data-card='Boot order']", "CD drive → disk0")

	u.submitForm("card='Boot order'", "Edit", "boot0", "", "boot1", "")
	u.awaitElement("[data-card='Boot order']", "Disks, then CDs")
}

func (u *user) testLock() {
	u.openPage("guests/till/settings")
	u.submitForm("card=General", "Edit", "locked", "")
	u.awaitElement(".heading .badge", "locked")
	u.awaitNoElement(".heading button", "Remove")
	u.waitUntil(`document.querySelector('.heading [aria-disabled][title*=locked]')?.click() ?? document.querySelector('dialog')`)
	u.awaitElement("dialog", "unlock it first")
	u.click("dialog button", "Close")
}

// scanKey answers the open dialog as an authenticator app would.
func (u *user) scanKey() {
	u.waitUntil(`document.querySelector('.qr img')?.naturalWidth > 20`)
	u.fill("code", u.codeAt(u.readText("dialog pre"), time.Now()))
}

func (u *user) storeRecoveryCodes() []string {
	u.awaitElement("dialog h2", "Recovery codes of anna")
	codes := strings.Fields(u.readText("dialog.secret pre"))
	u.click("button", "I have stored")
	return codes
}

// testEnrolment lets an admin add a viewer's second factor, which the viewer then replaces.
func (u *user) testEnrolment() {
	u.openPage("access")
	u.click("button", "New user")
	u.fill("name", "anna")
	u.fill("secret", password)
	u.click("dialog button", "Save")
	u.awaitElement("[data-account=anna]", "viewer")
	u.awaitJobs()

	u.click("[data-account=anna] button", "Add a second factor")
	u.scanKey()
	u.click("dialog button", "Save")
	codes := u.storeRecoveryCodes()

	u.logInWithCode(u.B, codes[0])
	u.awaitElement(".who", "anna")
	for _, page := range []string{"hosts/checks", "hosts/upgrade"} {
		u.openPage(page)
		u.awaitElement(".sections [aria-current][href$='"+page+"']", "")
		u.awaitElement("[data-card] :is(.findings, .item)", "")
		u.awaitNoElement("main button", "")
	}

	u.openPage("account")
	u.openForm("card='Second factor'", "Replace", "password", password, "old_code", codes[1])
	u.checkPage("second-factor")
	u.scanKey()
	u.click("dialog button", "Save")
	u.awaitElement("dialog h2", "Recovery codes")
	u.checkPage("recovery-codes")
	codes = u.storeRecoveryCodes()

	u.logInWithCode(u.B, codes[0])
	u.awaitElement(".who", "anna")
	u.discardErrors("401")
}
