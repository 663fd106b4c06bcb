//go:build long

package console

import (
	"fmt"
	"path/filepath"
	"time"

	"vmctl/packaging/lab"
)

// counterPrompt is what the demo's guest prints.
const counterPrompt = "count"

// createCounter starts the guest of the demo in a lab.
func (u tour) createCounter(h *lab.Host, name string, flags ...string) {
	kernel, err := filepath.Abs("../../demo/guest/counter.bin")
	must(u.t, err)
	_, err = h.CreateFirmwareGuest(u.t.Context(), name, append(flags, "--start", "--kernel", kernel)...)
	must(u.t, err)
}

// idlePackageTools let a host accept a plan. It can install nothing, and its window stays closed.
var idlePackageTools = map[string]string{"dpkg-query": "echo 0", "systemctl": "echo SubState=dead", "systemd-run": "exit 1"}

func (u tour) steerUpgrade() {
	for _, h := range u.Nodes() {
		for name, script := range idlePackageTools {
			must(u.t, h.InstallScript(name, script))
		}
	}

	var major, minor int
	status, err := u.A.API().Status(u.t.Context())
	must(u.t, err)
	_, err = fmt.Sscanf(status.Node.Version, "%d.%d", &major, &minor)
	must(u.t, err)

	const card = "card='Rolling upgrade'"
	u.openPage("hosts/upgrade")
	u.submitForm(card, "Start an upgrade", "to", fmt.Sprintf("%d.%d.0", major, minor+1), "window", time.Now().AddDate(0, 0, 3).Format("2006-01-02 15:04"))
	for _, verb := range []string{"Pause", "Resume", "Drop"} {
		u.submitForm(card, verb)
	}
	u.awaitElement("[data-"+card+"] .badge", "dropped")
}

func (u tour) recoverOtherSite() {
	shop := u.Node("d")
	u.connectSites(shop, u.A)
	for _, name := range []string{"kiosk", "till"} {
		u.createCounter(shop, name, "--stop-timeout", "1")
		u.vmctl(shop, "dr", "enable", name)
	}

	u.openPage("backups/sites")
	u.awaitElement("[data-copy=kiosk] .badge", "old")
	u.submitForm("copy=kiosk", "Move here")
	u.awaitElement("[data-copy=till] .badge", "old")
	u.submitForm("copy=till", "Rehearse", "prompt", counterPrompt)

	must(u.t, shop.PowerCut(u.t.Context()))
	u.submitForm("copy=till", "Promote", "off", "")
}
