//go:build long

package console

import (
	"fmt"
	"path/filepath"
	"strings"
)

func (u *user) testHostsPage() {
	u.addPool()
	u.awaitElement("[data-item='fast on a']", "free")

	u.openForm("card=Devices", "Add a device", "name", "printer", "on-a", "usb:04b8:0202", "on-b", "usb:04b8:0202")
	u.confirm()
	u.awaitElement("dialog [role=alert]", "not plugged in")
	u.browserErrors() // the browser logs the refusal
	u.checkPage("device-refused")
	u.click("dialog [name=force]", "")
	u.finishForm()

	u.submitForm("card='Images on a'", "Upload", "file", u.createISO("drivers.iso"))
	u.awaitElement("[data-card='Images on a'] [data-item='drivers.iso']", u.A.StateDir())
	exported := filepath.Join(u.Dir, "twin.vmctl")
	u.vmctl(u.B, "export", "twin", exported)
	u.importTwin("b", exported)
	u.awaitElement("[data-card=b]", "imported")
	u.checkPage("hosts")
}

func (u *user) testEditGuest() {
	u.openPage("guests/imported/settings")
	u.submitForm("card=General", "Rename", "name", "office")
	u.awaitElement("h1", "office")
	u.submitForm("card=General", "Edit", "description", xssPayload, "labels", "floor=1\nrole=back office")
	u.awaitElement(".label", "role=back office")
	u.awaitNoElement("main img", "")
	u.openForm("card='CPUs and memory'", "Edit", "cpus", "2", "memory", "192M")
	u.awaitElement("dialog .code", "vmctl vm set office --cpus 2 --memory 192M")
	u.checkPage("edit")
	u.finishForm()
	u.submitForm("card=Limits", "Edit", "io-write", "50M")
	u.submitForm("card=Protection", "Edit", "protection", "none")
	u.submitForm("card=Disks", "Add a disk", "size", "16M")
	u.submitForm("item=disk1", "Resize", "size", "+8M")
	u.submitForm("item=disk1", "Move", "pool", "fast")
	u.submitForm("item=br0", "Edit", "vlan", "20")
	u.submitForm("card=NICs", "Add a NIC", "kind", "user")
	u.submitForm("card=Devices", "Attach a device")
	u.awaitElement("[data-item=printer]", "usb")
	u.checkPage("settings")
	spec := u.normalizedSpec("office")
	for _, want := range []string{
		`"cpus":2`, `"memory":"192MiB"`, `"io_write":"50MiB"`, `"level":"none"`, `"size":"24MiB"`, `"vlan":20`, `"type":"user"`, `"printer"`,
	} {
		if !strings.Contains(spec, want) {
			u.t.Errorf("the spec lacks %s: %s", want, spec)
		}
	}
	u.submitForm("item=printer", "Remove")
	u.submitForm("item=disk1", "Remove", "erase", "")
	u.submitForm("item='User-mode NAT'", "Remove")

	u.click(".heading button", "Clone")
	u.fill("name", "office2")
	u.fill("ip", "10.77.0.99/24")
	u.finishForm()
	if spec := u.normalizedSpec("office2"); !strings.Contains(spec, "10.77.0.99/24") {
		u.t.Errorf("the clone lacks its address: %s", spec)
	}
	u.vmctl(u.B, "vm", "rm", "office2")
	u.vmctl(u.B, "vm", "rm", "office")
}

// testBackups protects, backs up, breaks and restores the guest that the form has created.
func (u *user) testBackups() {
	u.openPage("guests/till/settings")
	for _, level := range [][2]string{{"none", "None"}, {"resume", "Resume"}} {
		u.submitForm("card=Protection", "Edit", "protection", level[0])
		u.awaitElement("[data-card=Protection] dd", level[1])
	}
	u.awaitElement(".badge", "ready to resume")
	u.runInGuest(`echo 9.95 >/data/prices; sync; echo wrote:$kept`, "wrote:42")
	line, err := u.B.API().Console(u.t.Context(), "till") // the open page does not own the line
	must(u.t, err)
	fmt.Fprint(line, "echo shared:$kept\r")
	u.awaitElement(terminalSelector, "shared:42")
	line.Close()

	u.addTarget()
	u.openForm("card=Schedules", "Add a schedule", "vm", "till", "schedule", "weekly")
	u.checkPage("schedule")
	u.finishForm()
	u.awaitElement("[data-card=Schedules]", "till")
	u.openForm("item='till to nas'", "Edit")
	u.waitUntil("document.querySelector('dialog [name=schedule]').value === 'weekly'")
	u.finishForm()
	u.submitForm("item=till", "Back up")
	u.awaitElement("[data-item=till]", "ago to nas")
	u.submitForm("item=nas", "Check")
	u.checkPage("backups")

	u.beginRestoreTest("till", "ready>")
	u.checkPage("jobs")
	u.openPage("guests/till/backups")
	u.awaitElement(".badge.good", "verified on")
	u.checkPage("guest-backups")

	u.runInGuest(`rm /data/prices; sync; kept=0; echo broken:$kept`, "broken:0")
	u.openPage("guests/till/backups")
	u.submitForm("card=Backups", "Restore", "keep", "")
	u.runInGuest(`echo 3 >/proc/sys/vm/drop_caches; echo $kept:$(cat /data/prices)`, "42:9.95")

	u.openPage("hosts")
	u.submitForm("card=a", "Start maintenance")
	u.awaitElement("[data-card=a] .badge", "in maintenance")
	u.submitForm("card=a", "End maintenance")
}

// testCopies renders the card of the copies between sites, because the lab has only one.
func (u *user) testCopies() {
	text := u.render("/parts/backups.js", "Copies", `{ copies: [
	  { vm: 'till', site: 'hq', here: true, state: 'replicating', age_seconds: 14, rpo_seconds: 60 },
	  { vm: 'db', site: 'leeds', state: 'late', problem: '<b>no room</b>', rpo_seconds: 60 },
	] }`)
	for _, want := range []string{"till, copied to hq", "14", "db, copied from leeds", "no copy yet", "<b>no room</b>"} {
		if !strings.Contains(text, want) {
			u.t.Errorf("%q lacks %q", text, want)
		}
	}
}
