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
	u.submit()
}

func (u *user) submit() {
	u.t.Helper()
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
	must(u.t, u.eval("document.querySelector('dialog')?.innerText ?? ''", &refusal))
	if refusal != "" {
		u.t.Fatal(refusal)
	}
	u.awaitJobs()
}

// confirmWithResult submits the dialog, whose job must succeed with a text.
func (u *user) confirmWithResult(want string) {
	u.t.Helper()
	u.confirm()
	if got := u.readText(".job:is(.good, .warn, .bad), dialog [role=alert]"); !strings.Contains(got, want) {
		u.t.Fatalf("the result %q lacks %q", got, want)
	}
	u.awaitJobs()
}

// confirmWithRefusal submits the dialog, which must stay open with a text, and cancels it.
func (u *user) confirmWithRefusal(want string) {
	u.t.Helper()
	u.confirm()
	u.awaitElement("dialog [role=alert]", want)
	u.click("dialog button", "Cancel")
}

func (u *user) choose(selector, value string) {
	u.t.Helper()
	u.waitUntil(fmt.Sprintf(`(e => e && (e.value = %q, e.value === %[1]q) && e.dispatchEvent(new Event('input', {bubbles: true})))(document.querySelector(%q))`,
		value, selector))
}

func (u *user) awaitErrorAt(field, text string) {
	u.t.Helper()
	u.awaitElement(".field:has([name="+field+"][aria-invalid]) [role=alert]", text)
}

func (u *user) addUser(name, role string) {
	u.click("button", "New user")
	u.fillForm("name", name, "secret", password, "role", role)
	u.finishForm()
}

// newToken leaves the dialog with the secret open.
func (u *user) newToken(name string) {
	u.click("button", "New token")
	u.fill("name", name)
	u.confirm()
	u.awaitElement("dialog[open] pre", "vmctl_")
}

func (u *user) storeSecret() {
	u.t.Helper()
	u.click("dialog button", "I have stored")
	u.awaitJobs()
}

func (u *user) addPool() {
	u.openPage("hosts")
	u.submitForm("card='Storage pools'", "Add a pool", "name", "fast", "location", u.newDir("fast", 0o755))
}

func (u *user) addTarget() {
	u.openPage("backups")
	u.openForm("card=Targets", "Add a target", "name", "nas", "url", u.newDir("nas", 0o700))
	u.confirm()
	u.awaitElement("dialog", "shown only once")
	u.storeSecret()
}

// importTwin uploads the export of the guest twin to a host, and imports it there.
func (u *user) importTwin(host, exported string) {
	u.submitForm("card='Images on "+host+"'", "Upload", "file", exported)
	u.submitForm("item='twin.vmctl'", "Import", "name", "imported")
}

// beginRestoreTest leaves a job running that must outlive its page, and opens the list of jobs.
func (u *user) beginRestoreTest(guest, prompt string) {
	u.openPage("guests/" + guest + "/backups")
	u.openForm("card=Backups", "Verify", "prompt", prompt)
	u.confirm()
	u.awaitNoElement("dialog", "")
	u.reload()
	u.click("nav a", "Jobs")
	u.awaitElement("[data-card='In progress'] .item", guest+": run a restore test")
}

func (u *user) exportAndRemoveDivergedDisks() {
	exported := filepath.Join(u.Dir, "exported")
	must(u.t, os.Mkdir(exported, 0o755))
	u.openForm("card='Diverged disks'", "Export", "directory", exported)
	u.confirmWithResult("Written: " + exported)

	first := u.readText("[data-item^=Epoch] strong")
	u.submitForm("card='Diverged disks'", "Remove")
	u.awaitNoElement("[data-item^=Epoch]", first)
}
