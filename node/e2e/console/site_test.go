//go:build long

package console

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

func (u *user) choose(selector, value string) {
	u.t.Helper()
	u.waitUntil(fmt.Sprintf(`(e => e && (e.value = %q, e.value === %[1]q) && e.dispatchEvent(new Event('input', {bubbles: true})))(document.querySelector(%q))`,
		value, selector))
}

func (u *user) awaitRows(names string) {
	u.t.Helper()
	u.waitUntil(fmt.Sprintf(`[...document.querySelectorAll('[data-row]')].map(row => row.dataset.row).join(' ').startsWith(%q)`, names))
}

// TestConsoleOfASite adds a third host to a pair, manages 40 guests, and loses a host.
func TestConsoleOfASite(t *testing.T) {
	binary, err := lab.BuildVmctl(t.Context(), "../../..", t.TempDir())
	must(t, errors.Join(err, os.MkdirAll(*screenshotDir, 0o755)))
	l, err := lab.NewWithNodes(context.Background(), binary, 3, t.Logf)
	must(t, err)
	t.Cleanup(func() { must(t, l.Close()) })
	for _, h := range l.Nodes() {
		must(t, h.WriteAgentConfig(noLoadAlarms))
	}
	third := l.Node("c")
	must(t, errors.Join(l.FormCluster(t.Context()), third.PowerOn(t.Context())))
	u := &user{chromium: startChromium(t, l), Lab: l, t: t, origin: l.A.Addr + ":7443"}
	defer func() {
		for _, browserError := range u.browserErrors() {
			t.Error(browserError)
		}
		if t.Failed() {
			u.screenshot("failed")
		}
	}()
	u.vmctl(l.A, "ha", "timing", "6s")
	u.setViewport(1440, 850, "light")
	u.navigate(u.loginLink(l.A))
	u.click("nav a", "Hosts")
	u.click("button", "Add a host")
	u.click("dialog button.primary", "")
	u.awaitElement("dialog pre", "cluster join")
	u.vmctl(third, strings.Fields(u.readText("dialog pre"))[1:]...)
	u.click("dialog button", "Close")
	must(t, l.A.WaitForEtcd(t.Context(), waitTimeout))
	u.awaitElement("[data-card=c]", third.Addr)
	u.awaitElement("[data-card^=Witness]", l.Witness.Addr)

	for i := range 40 {
		role, level := "office", "none"
		if i < 9 {
			role, level = "till", "restart"
		}
		u.vmctl(l.A, "--node", l.Nodes()[i%3].Name, "vm", "create", fmt.Sprint(role, "-", i+1), "--memory", fmt.Sprint(16+i, "M"), "--disk", "4M",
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
	must(t, third.PowerCut(t.Context()))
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
