//go:build long

package console

import (
	"fmt"
	"testing"
)

func (u *user) awaitRows(names string) {
	u.t.Helper()
	u.waitUntil(fmt.Sprintf(`[...document.querySelectorAll('[data-row]')].map(row => row.dataset.row).join(' ').startsWith(%q)`, names))
}

// TestConsoleOfASite adds a third host to a pair, manages 40 guests, and loses a host.
func TestConsoleOfASite(t *testing.T) {
	u := newUserOfPair(t, 3)
	u.openConsoleOf(u.A)
	u.tryStep("site", u.testSite)
}

func (u *user) testSite() {
	third := u.Node("c")
	u.addHost(third)
	u.awaitElement("[data-card^=Witness]", u.Witness.Addr)

	for i := range 40 {
		role, level := "office", "none"
		if i < 9 {
			role, level = "till", "restart"
		}
		u.vmctl(u.A, "--node", u.Nodes()[i%3].Name, "vm", "create", fmt.Sprint(role, "-", i+1), "--memory", fmt.Sprint(16+i, "M"), "--disk", "4M",
			"--label", "role="+role, "--protection", level)
	}
	u.openPage("guests")
	u.awaitElement(".bulk", "40 guests")
	u.click("thead input", "")
	u.choose("[name=label]", "role=till")
	u.awaitElement(".bulk", "9 of 40 guests, 9 selected")
	u.click(".bulk button", "Start")
	u.click("dialog button.primary", "Start")
	u.awaitElement(".job", "Start: 9 guests")
	u.awaitJobs()
	u.choose("[name=host]", "b")
	u.click("th button", "Memory")
	u.click("th button", "Memory")
	u.awaitRows("till-8 till-5 till-2")
	u.click("[data-row] a", "till-8")
	u.click(".tabs a", "Settings")
	u.click("a[rel=next]", "till-5")
	u.awaitElement("h1", "till-5")
	u.awaitElement("[data-item=disk0]", "used")
	u.click("[data-card='CPUs and memory'] button", "")
	u.fill("memory", "64M")
	u.click("dialog button.primary", "")
	u.awaitElement("[data-card='Pending changes']", "20MiB → 64MiB")
	u.awaitJobs()
	u.checkPage("site-pending")

	u.openPage("new")
	u.awaitElement("form button.primary", "Create on the best host and start")
	u.choose("[name=host]", "c")
	u.choose("[name=network]", "bridge")
	u.choose("[name=bridge]", "br0")
	u.choose("[name=firmware]", "uefi")
	u.awaitElement("form button.primary", "Create on c")
	u.awaitElement(".code pre", "--firmware uefi")
	u.checkPage("site-create")

	u.openPage("")
	u.awaitElement("h1", "Healthy")
	must(u.t, third.PowerCut(u.t.Context()))
	u.awaitElement("[data-incident=c]", "New replicas in")
	u.awaitElement("[data-incident=c]", "till-9 on ")
	u.awaitElement("[data-incident=c] details", "not-protected")
	u.waitUntil(`document.querySelector('.picture.many').getBoundingClientRect().bottom + scrollY <= 900`)
	u.waitUntil(`[...document.querySelectorAll('.top strong, .top span')].every(text => text.scrollWidth <= text.clientWidth + 1)`)
	u.checkPage("site-incident")
	u.awaitNoElement(".verdict > div > .alarms", "")
	u.waitUntil(`[...document.querySelectorAll('.meter span')].every(label => label.offsetHeight < 30)`)
	u.openPage("hosts")
	u.awaitElement("[data-card=c]", "unreachable")
	u.checkPage("site-hosts")
	u.openPage("guests")
	u.choose("[name=host]", "")
	u.choose("[name=label]", "")
	u.click("th button", "State")
	u.awaitRows("till-1 till-2")
	u.checkPage("site-guests")
}
