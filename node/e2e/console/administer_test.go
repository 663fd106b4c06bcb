//go:build long

package console

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// openForm clicks a button within the element that has the given data attribute, and fills in the dialog. values
// alternates between names and values.
func (u *user) openForm(within, button string, values ...string) {
	u.t.Helper()
	u.click("[data-"+within+"] button", button)
	u.fillForm(values...)
}

func (u *user) fillForm(values ...string) {
	u.t.Helper()
	for i := 0; i < len(values); i += 2 {
		u.awaitElement("dialog [name="+values[i]+"]", "")
		field := fmt.Sprintf("document.querySelector('dialog [name=%s]')", values[i])
		var kind string
		switch must(u.t, u.eval(field+".type", &kind)); kind {
		case "checkbox":
			u.click("dialog [name="+values[i]+"]", "")
		case "select-one":
			must(u.t, u.eval(fmt.Sprintf("%s.value = %q, %[1]s.dispatchEvent(new Event('input', {bubbles: true}))", field, values[i+1]), nil))
		case "file":
			var input struct{ Result struct{ ObjectID string } }
			must(u.t, u.call("Runtime.evaluate", object{"expression": field}, &input))
			u.mustCall("DOM.setFileInputFiles", object{"objectId": input.Result.ObjectID, "files": []string{values[i+1]}})
		default:
			u.fill(values[i], values[i+1])
		}
	}
}

// confirm submits the dialog. The command that it shows must be valid up to the point at which it needs an agent.
func (u *user) confirm() {
	u.t.Helper()
	for command := range strings.Lines(u.readText("dialog .code pre")) {
		cmd := exec.Command("sh", "-c", `vmctl() { "$0" --socket /nonexistent "$@"; }; `+command, u.VmctlPath)
		cmd.Stdin = strings.NewReader(password + "\n")
		if out, _ := cmd.CombinedOutput(); cmd.ProcessState.ExitCode() != 5 {
			u.t.Errorf("%s: %s", command, out)
		}
	}
	u.click("dialog .end button:last-child", "")
}

func (u *user) submitForm(within, button string, values ...string) {
	u.t.Helper()
	u.openForm(within, button, values...)
	u.finishForm()
}

func (u *user) finishForm() {
	u.t.Helper()
	u.confirm()
	u.awaitSuccess()
}

// awaitSuccess waits until the dialog has closed, and its job has ended well.
func (u *user) awaitSuccess() {
	u.t.Helper()
	u.waitUntil("!document.querySelector('dialog') || document.querySelector('dialog [role=alert]')")
	var refusal string
	if must(u.t, u.eval("document.querySelector('dialog')?.innerText ?? ''", &refusal)); refusal != "" {
		u.t.Fatal(refusal)
	}
	u.awaitJobs()
}

func (u *user) testHostsPage() {
	u.openPage("hosts")
	must(u.t, os.Mkdir(u.Dir+"/fast", 0o755))
	u.submitForm("card='Storage pools'", "Add a pool", "name", "fast", "location", "dir:"+u.Dir+"/fast")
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
	u.submitForm("card='Images on b'", "Upload", "file", exported)
	u.submitForm("item='twin.vmctl'", "Import", "name", "imported")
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

	must(u.t, os.Mkdir(u.Dir+"/nas", 0o700))
	u.openPage("backups")
	u.openForm("card=Targets", "Add a target", "name", "nas", "url", "dir:"+u.Dir+"/nas")
	u.confirm()
	u.awaitElement("dialog", "shown only once")
	u.click("dialog button", "I have stored")
	u.awaitJobs()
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

	u.openPage("guests/till/backups")
	u.openForm("card=Backups", "Verify", "prompt", "ready>")
	u.confirm()
	u.awaitNoElement("dialog", "")
	u.mustCall("Page.reload", nil) // the job must outlive its page
	u.awaitNoElement(".job", "")
	u.click("nav a", "Jobs")
	u.awaitElement("[data-card='In progress'] .item", "till: run a restore test")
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
	var text string
	must(u.t, u.eval(`Promise.all(['parts/backups.js', 'lib/ui.js'].map(path => import(new URL(path, document.querySelector('script[type=module]').src))))
	  .then(([{ Copies }, { html, render }]) => {
	    const card = document.createElement('div'), copies = [
	      { vm: 'till', site: 'hq', here: true, state: 'replicating', age_seconds: 14, rpo_seconds: 60 },
	      { vm: 'db', site: 'leeds', state: 'late', problem: '<b>no room</b>', rpo_seconds: 60 },
	    ];
	    render(html(['<', ' copies=', ' />'], Copies, copies), card);
	    return card.textContent;
	  })`, &text))
	for _, want := range []string{"till, copied to hq", "14", "db, copied from leeds", "no copy yet", "<b>no room</b>"} {
		if !strings.Contains(text, want) {
			u.t.Errorf("%q lacks %q", text, want)
		}
	}
}
