//go:build long

package console

import (
	"strings"

	"vmctl/packaging/lab"
)

const password = "correct horse battery"

func (u *user) navigate(address string) {
	u.t.Helper()
	u.mustCall("Page.navigate", object{"url": address})
}

func (u *user) loginLink(h *lab.Host) string {
	return strings.TrimSpace(u.vmctl(h, "console", "enable"))
}

// testStandaloneHost enables the console on host a before a cluster exists. Later steps rely on
// that console coming back by itself after each power cut.
func (u *user) testStandaloneHost() {
	must(u.t, u.A.PowerOn(u.t.Context()))
	u.openConsoleOf(u.A)
	u.awaitElement(".verdict", "has no partner")
	u.awaitElement(".alone .host", "serves this page")
	u.checkPage("alone")
	u.navigate("about:blank")
	must(u.t, u.A.PowerCut(u.t.Context()))
}

func (u *user) testLoginLink() {
	must(u.t, u.FormCluster(u.t.Context()))
	u.vmctl(u.B, "ha", "timing", "4s") // a longer lease, since the hosts share their CPUs with the browser
	link := u.loginLink(u.B)
	u.origin = u.B.Addr + ":7443"
	u.navigate("https://" + u.origin)
	u.awaitElement("button", "Log in")
	u.checkPage("login")
	u.navigate(link)
	u.awaitElement("h1", "Nothing is protected")
	u.waitUntil(`!location.href.includes('link')`)
	u.checkPage("empty")
	const background = `getComputedStyle(document.body).backgroundColor`
	for _, colour := range []string{"rgb(15, 18, 23)", "rgb(244, 245, 247)"} {
		u.click("[aria-label='Toggle dark mode']", "")
		u.waitUntil(background + " === '" + colour + "'")
	}
}

func (u *user) logInAsAnna() {
	u.t.Helper()
	u.awaitElement("button", "Log in")
	u.fill("name", "anna")
	u.fill("secret", password)
	u.pressKey("Enter", 13, 0)
}

func (u *user) testAccounts() {
	u.openPage("access")
	u.newToken("robot")
	u.storeSecret()
	u.click("button", "New user")
	u.fill("name", "anna")
	u.fill("secret", password)
	u.fill("days", "30")
	u.checkPage("new-user")
	u.pressKey("Enter", 13, 0)
	u.awaitElement("[data-account=anna]", "expires on")
	u.awaitElement("[data-account=anna]", "viewer")
	u.awaitJobs()
	u.checkPage("access")
	u.click("[data-account=robot] button", "Remove")
	u.click("dialog button", "Remove")
	u.awaitNoElement("[data-account=robot]", "")
	u.awaitJobs()

	u.click("[aria-label='Log out']", "")
	u.awaitElement("input[type=password]", "")
	for _, entry := range u.browserErrors() {
		if !strings.Contains(entry, "status of 401") || !strings.Contains(entry, "/v1/") { // a poll may arrive just after the session has ended
			u.t.Errorf("after the logout, the browser's log has %s", entry)
		}
	}
	u.logInAsAnna()
	u.awaitElement(".verdict", "")
	u.openPage("access")
	u.awaitElement("h1", "requires the admin role")
	u.pressKey("/", 0, 0)
	u.awaitElement("dialog[open]", "Go to a guest")
	u.typeLine("til")
	u.awaitElement(".tabs", "Graphs")
	u.awaitNoElement(".tabs", "Serial")
	u.awaitNoElement(".heading button", "")
}
