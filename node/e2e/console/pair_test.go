//go:build long

package console

import (
	"strings"
	"time"

	"vmctl/node/e2e/lab"
)

func (u *user) moves() {
	// Without a replica and over a slow link, the migration lasts long enough to show its progress.
	u.runs(u.B, "vm", "set", "till", "--protection", "none")
	must(u.t, u.A.Slow(u.t.Context(), 10e6))
	u.clicks("button", "Move to a")
	u.clicks("dialog button.primary", "Move")
	u.clicks("nav a", "Pair")
	const part = `document.querySelector('.job [role=progressbar]')?.ariaValueNow`
	u.until(part + " > 3 && (window.first = " + part + ")")
	u.until(part + " > Number(first)")
	u.sees(".flow.moves", "%")
	u.picture("move-1440-light")
	must(u.t, u.A.Fast(u.t.Context()))
	u.sees(".job.good", "It is on a")
	u.sees("[data-guest=till][data-host=a]", "running")
	u.settles()
	u.runs(u.A, "vm", "set", "till", "--protection", "resume")
}

func (u *user) asksWhatIf() {
	for _, guest := range []struct {
		on                   *lab.Host
		name, address, level string
	}{{u.A, "kiosk", "10.77.0.51", "none"}, {u.B, "stock", "10.77.0.52", "restart"}} {
		_, err := lab.NewShell(u.t.Context(), guest.on, guest.name, guest.address, u.files,
			"--disk", "image="+u.files.Disk, "--protection", guest.level)
		must(u.t, err)
	}
	u.sees(".verdict", "2 of 2 protected guests will be taken over")
	u.sees("h1", "All is well")
	u.looks("pair")
	u.clicks("[data-plug=b]", "")
	u.sees("[data-fate=boots]", "stock boots on a")
	u.clicks(".witness [data-plug]", "")
	u.sees(".what-if", "every guest would run")
	u.clicks("[data-plug=a]", "")
	u.sees("[data-fate=resumes]", "till resumes on b")
	u.sees("[data-fate=stays-down]", "kiosk")
	u.sees("[data-fate=goes-on]", "stock")
	u.looks("what-if")
}

// testFailover cuts the power of host a, as the what-if step simulated, while the guest's serial
// console is open.
func (u *user) pullsThePlug() {
	u.asksGuest(`echo before:$kept`, "before:43")
	typed := time.Now()
	must(u.t, lab.Eventually(u.t.Context(), patience, func() error {
		v, err := u.A.API().VM(u.t.Context(), "till")
		if err != nil {
			return err
		}
		return lab.SyncedSince(typed)(v)
	}))
	must(u.t, u.A.PowerCut(u.t.Context()))
	u.sees(".heading", "running on b")
	u.asksGuest(`echo after:$kept`, "after:43")
	u.sees(terminal, "before:43")

	u.opens("")
	u.sees("h1", "kiosk may be down")
	u.sees("[data-guest=stock]", "running")
	u.sees(".verdict a", "b took till over")
	u.looks("power-cut")
	u.presses("t", 0, 0)
	u.sees(".failover h3", "b took till over from a")
	u.sees(".failover .badge", "resumed after")
	u.sees(".vote.good", "granted epoch")
	u.until(`document.querySelectorAll('.failover').length === 1`)
	u.looks("timeline")

	must(u.t, u.A.PowerOn(u.t.Context()))
	u.opens("")
	u.sees("h1", "All is well")
}

func (u *user) losesContact() {
	u.presses("p", 0, 0)
	u.sees("h1", "All is well")
	must(u.t, u.W.PowerCut(u.t.Context()))
	u.sees("h1", "Needs attention")
	u.sees(".alarms li", "witness-lost · on a") // an alarm of the peer
	u.clicks("[data-plug=b]", "")
	u.sees("[data-fate=stays-down]", "till")
	for _, complaint := range u.complaints() {
		u.t.Error(complaint)
	}
	must(u.t, u.B.PowerCut(u.t.Context()))
	u.sees(".silence", "b has not answered")
	u.sees(".top .badge", "No contact")
	u.looks("no-contact")
	u.clicks(".silence a", "console of a")
	u.sees("button", "Log in")
	u.heard() // discard the failed requests, which are expected here
	u.origin = u.A.Addr + ":7443"
}

// testManualFailover uses the console of host a to promote the guest while host b and the witness
// are down.
func (u *user) promotes() {
	u.logsInAsAnna()
	u.clicks("[data-guest=till]", "")
	command := strings.Fields(u.reads(".note .code pre"))
	u.looks("by-hand")
	u.runs(u.A, command[1:]...)
	u.sees(".heading", "running on a")
	u.opens("timeline")
	u.sees(".failover h3", "a took till over")
	u.sees(".vote.good", "An operator")
}
