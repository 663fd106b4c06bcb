//go:build long

package console

import (
	"strings"

	"vmctl/node/e2e/lab"
)

const password = "correct horse battery"

func (u *user) visits(address string) {
	u.t.Helper()
	u.do("Page.navigate", object{"url": address})
}

func (u *user) link(h *lab.Host) string { return strings.TrimSpace(u.runs(h, "console", "enable")) }

// testStandaloneHost enables the console on host a before a cluster exists. Later steps rely on
// that console coming back by itself after each power cut.
func (u *user) startsAlone() {
	must(u.t, u.A.PowerOn(u.t.Context()))
	u.window(1440, 850, "light")
	u.origin = u.A.Addr + ":7443"
	u.visits(u.link(u.A))
	u.sees(".verdict", "has no peer")
	u.sees(".alone .host", "serves this page")
	u.looks("alone")
	u.visits("about:blank")
	must(u.t, u.A.PowerCut(u.t.Context()))
}

func (u *user) logsIn() {
	must(u.t, u.Form(u.t.Context()))
	u.runs(u.B, "ha", "timing", "4s") // a longer lease, since the hosts share their CPUs with the browser
	link := u.link(u.B)
	u.origin = u.B.Addr + ":7443"
	u.visits("https://" + u.origin)
	u.sees("button", "Log in")
	u.looks("login")
	u.visits(link)
	u.sees("h1", "Nothing is protected")
	u.until(`!location.href.includes('link')`)
	u.looks("empty")
	const paper = `getComputedStyle(document.body).backgroundColor`
	for _, colour := range []string{"rgb(15, 18, 23)", "rgb(244, 245, 247)"} {
		u.clicks("[aria-label='Light or dark']", "")
		u.until(paper + " === '" + colour + "'")
	}
}

func (u *user) logsInAsAnna() {
	u.t.Helper()
	u.sees("button", "Log in")
	u.fills("name", "anna")
	u.fills("secret", password)
	u.presses("Enter", 13, 0)
}

func (u *user) makesAccounts() {
	u.opens("access")
	u.clicks("button", "New token")
	u.fills("name", "robot")
	u.clicks("dialog button", "Save")
	u.sees("dialog pre", "vmctl_")
	u.clicks("dialog button", "Close")
	u.settles()
	u.clicks("button", "New user")
	u.fills("name", "anna")
	u.fills("secret", password)
	u.fills("days", "30")
	u.looks("new-user")
	u.presses("Enter", 13, 0)
	u.sees("[data-account=anna]", "ends on")
	u.settles()
	u.looks("access")
	u.clicks("[data-account=robot] button", "Remove")
	u.clicks("dialog button", "Remove")
	u.seesNo("[data-account=robot]", "")
	u.settles()

	u.clicks("[aria-label='Log out']", "")
	u.sees("input[type=password]", "")
	for _, entry := range u.complaints() {
		if !strings.Contains(entry, "status of 401") || !strings.Contains(entry, "/v1/") { // a poll may arrive just after the session has ended
			u.t.Errorf("after the logout, the browser's log has %s", entry)
		}
	}
	u.logsInAsAnna()
	u.sees("h1", "needs the role administer")
	u.presses("/", 0, 0)
	u.sees("dialog[open]", "Go to a guest")
	u.types("til")
	u.sees(".tabs", "Graphs")
	u.seesNo(".tabs", "Serial line")
	u.seesNo(".heading button", "")
}
