//go:build long

package console

import (
	"strings"
	"time"

	"vmctl/packaging/lab"
)

func (u *user) testMigration() {
	// Without a replica and over a slow link, the migration lasts long enough to show its progress.
	u.vmctl(u.B, "vm", "set", "till", "--protection", "none")
	must(u.t, u.A.LimitBandwidth(u.t.Context(), 10e6))
	u.click("button", "Migrate to a")
	u.click("dialog button.primary", "Migrate")
	u.click("nav a", "Pair")
	const progress = `document.querySelector('.job [role=progressbar]')?.ariaValueNow`
	u.waitUntil(progress + " > 3 && (window.first = " + progress + ")")
	u.waitUntil(progress + " > Number(first)")
	u.awaitElement(".flow.moves", "%")
	u.screenshot("move-1440-light")
	must(u.t, u.A.RemoveBandwidthLimit(u.t.Context()))
	u.awaitElement(".job:is(.good, .warn)", "Migrated to a")
	u.awaitElement("[data-guest=till][data-host=a]", "running")
	u.awaitJobs()
	u.vmctl(u.A, "vm", "set", "till", "--protection", "resume")
}

func (u *user) testWhatIf() {
	for _, guest := range []struct {
		on                   *lab.Host
		name, address, level string
	}{{u.A, "kiosk", "10.77.0.51", "none"}, {u.B, "stock", "10.77.0.52", "restart"}} {
		_, err := lab.StartSerialShellGuest(u.t.Context(), guest.on, guest.name, guest.address, u.files,
			"--disk", "image="+u.files.Disk, "--protection", guest.level)
		must(u.t, err)
	}
	u.awaitElement(".verdict", "2 of 2 protected guests will fail over")
	u.awaitElement("h1", "Healthy")
	u.checkPage("pair")
	u.click("[data-plug=b]", "")
	u.awaitElement("[data-fate=boots]", "stock boots on a")
	u.click(".witness [data-plug]", "")
	u.awaitElement(".what-if", "every guest would run")
	u.click("[data-plug=a]", "")
	u.awaitElement("[data-fate=resumes]", "till resumes on b")
	u.awaitElement("[data-fate=stays-down]", "kiosk")
	u.awaitElement("[data-fate=goes-on]", "stock")
	u.checkPage("what-if")
	u.click("[data-failure=disk]", "")
	u.awaitElement("[data-fate=pauses]", "kiosk pauses")
	u.awaitElement("[data-fate=resumes]", "till resumes on b.")
	u.click("[data-failure=power]", "")
	u.awaitElement("[data-fate=stays-down]", "kiosk")
}

// testFailover cuts the power of host a while the guest's serial console is open in the browser. An
// earlier step simulated the same failure with the web console's what-if feature.
func (u *user) testFailover() {
	u.runInGuest(`echo before:$kept`, "before:43")
	typed := time.Now()
	must(u.t, lab.Eventually(u.t.Context(), waitTimeout, func() error {
		v, err := u.A.API().VM(u.t.Context(), "till")
		if err != nil {
			return err
		}
		return lab.ReplicaSyncedSince(typed)(v)
	}))
	must(u.t, u.A.PowerCut(u.t.Context()))
	u.awaitElement(".heading", "running on b")
	u.runInGuest(`echo after:$kept`, "after:43")
	u.awaitElement(terminalSelector, "before:43")

	u.openPage("")
	u.awaitElement("h1", "kiosk may be down")
	u.awaitElement("[data-guest=stock]", "running")
	u.awaitElement(".verdict a", "till failed over to b")
	u.checkPage("power-cut")
	u.pressKey("t", 0, 0)
	u.awaitElement(".failover h3", "till failed over from a to b")
	u.awaitElement(".failover .badge", "resumed after")
	u.awaitElement(".vote.good", "granted epoch")
	u.waitUntil(`document.querySelectorAll('.failover').length === 1`)
	u.checkPage("timeline")

	must(u.t, u.A.PowerOn(u.t.Context()))
	u.openPage("")
	u.awaitElement("h1", "Healthy")
	u.testReport()
}

// testReport follows a power cut of host a, which has cost till a failover.
func (u *user) testReport() {
	u.openPage("timeline")
	u.click(".tabs a", "Report")
	u.awaitElement("[data-report=till]", " %")
	u.awaitElement("[data-failover=till]", "a to b")
	u.waitUntil(`document.querySelector('[data-report=till] .over-time .unplanned') !== null`)
	u.checkPage("report")

	u.mustCall("Emulation.setEmulatedMedia", object{"media": "print"})
	u.waitUntil(`!document.querySelector('.top').checkVisibility() && document.querySelector('[data-report=till] svg').checkVisibility()`)
	u.screenshot("report-print")
	u.setViewport(1440, 850, "light")

	u.click(".switch button", "Last month")
	u.awaitElement(".report > p", "from 1 ")
}

func (u *user) testConsoleHostLost() {
	u.pressKey("p", 0, 0)
	u.awaitElement("h1", "Healthy")
	must(u.t, u.Witness.PowerCut(u.t.Context()))
	u.awaitElement("h1", "Needs attention")
	u.awaitElement(".alarms li", "witness-lost · on a") // an alarm of the peer
	u.click("[data-plug=b]", "")
	u.awaitElement("[data-fate=stays-down]", "till")
	u.discardErrors()
	must(u.t, u.B.PowerCut(u.t.Context()))
	u.awaitElement(".silence", "b has not responded")
	u.awaitElement(".top .badge", "Disconnected")
	u.checkPage("no-contact")
	u.click(".silence a", "console of a")
	u.awaitElement("button", "Log in")
	u.takeEvents() // discard the failed requests, which are expected here
	u.origin = u.A.Addr + ":7443"
}

// testManualFailover uses the console of host a to promote the guest while host b and the witness
// are down.
func (u *user) testManualFailover() {
	u.logInAsAnna()
	u.click("[data-guest=till]", "")
	command := strings.Fields(u.readText(".note .code pre"))
	u.checkPage("by-hand")
	u.vmctl(u.A, command[1:]...)
	u.awaitElement(".heading", "running on a")
	u.openPage("timeline")
	u.awaitElement(".failover h3", "till failed over from b to a")
	u.awaitElement(".vote.good", "Operator")
}
