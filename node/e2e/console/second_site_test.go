//go:build long

package console

import (
	"testing"

	"vmctl/packaging/lab"
)

// TestConsoleOfASecondSite recovers the guests of a shop at its head office. Only the preparation uses commands.
func TestConsoleOfASecondSite(t *testing.T) {
	u := newUserOfPair(t, 3)
	hq := u.Node("c")
	u.connectSites(u.A, hq)

	_, err := lab.StartSerialShellGuest(t.Context(), u.A, "till", lab.GuestAddr, u.files, "--disk", "16M", "--protection", "none")
	must(t, err)
	u.vmctl(u.A, "dr", "enable", "till")
	for _, name := range []string{"db", "web"} {
		_, err := u.A.CreateFirmwareGuest(t.Context(), name, "--start", "--protection", "none")
		must(t, err)
		u.vmctl(u.A, "dr", "enable", name)
	}

	u.openConsoleOf(hq)
	u.click("nav a", "Backups")
	u.click(".sections a", "Other sites")
	for _, name := range []string{"db", "till", "web"} {
		u.awaitElement("[data-copy="+name+"] .badge", "old")
	}

	u.step("move", u.testMoveBetweenSites)
	u.step("rehearsal", u.testRehearsal)
	u.step("promotion", u.testPromotion)
}

func (u *user) testMoveBetweenSites() {
	u.submitForm("copy=web", "Move here", "timeout", "1")
	u.awaitElement("[data-card='Copied to leeds'] [data-copy=web] button", "Move to leeds")
}

func (u *user) testRehearsal() {
	u.click("[data-copy=till] summary", "Recovery points")
	u.awaitElement(".points .item", "added")
	u.checkPage("other-sites")

	u.click(".points button", "Rehearse")
	u.fill("prompt", "ready>")
	u.awaitElement("dialog pre", "--point")
	u.checkPage("rehearsal")
	u.confirmWithResult("till booted after")
}

func (u *user) testPromotion() {
	must(u.t, u.A.PowerCut(u.t.Context()))
	must(u.t, u.B.PowerCut(u.t.Context()))

	u.openForm("card='Copies from leeds'", "Promote all")
	u.awaitElement("dialog form:invalid", "runs twice")
	u.click("dialog [name=off]", "")
	u.checkPage("promotion")
	u.confirmWithResult("till runs here from its point")

	u.click("nav a", "Guests")
	for _, name := range []string{"db", "till", "web"} {
		u.awaitElement("[data-row="+name+"]", "running")
	}
}
