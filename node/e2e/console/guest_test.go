//go:build long

package console

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"vmctl/packaging/lab"
)

// xssPayload would run a script and send a request to another host if a page treated it as HTML.
const xssPayload = `<img src=//10.77.0.1/x onerror=alert(1)>`

const terminalSelector = ".xterm-rows"

func (u *user) createISO(name string) string {
	image := filepath.Join(u.Dir, name)
	if out, err := exec.Command("xorriso", "-as", "mkisofs", "-o", image, "doc.go").CombinedOutput(); err != nil {
		u.t.Fatalf("make a CD: %v: %s", err, out)
	}
	return image
}

// normalizedSpec returns a guest's spec as JSON, without the fields that are unique to each guest.
func (u *user) normalizedSpec(name string) string {
	v, err := u.B.API().VM(u.t.Context(), name)
	must(u.t, err)
	spec, err := json.Marshal(v.Spec)
	must(u.t, err)
	return regexp.MustCompile(`"(uuid|mac|copy)":"[^"]*"|"name":"`+name+`"`).ReplaceAllString(strings.ReplaceAll(string(spec), v.UUID, ""), "")
}

func (u *user) testCreateGuest() {
	line := strings.Replace(lab.GuestKernelCmdline(), "console=ttyS0", "console=ttyS0 guest.shell=1", 1) + " loglevel=7 note=it's"
	u.pressKey("n", 0, 0)
	u.fill("name", xssPayload)
	u.click("button", "Create on b")
	u.awaitErrorAt("name", "name")
	u.awaitNoElement("main img", "")
	u.discardErrors("400")
	u.click("summary", "")
	u.awaitElement("details[open]", "")
	u.choose("[name=network]", "bridge")
	for name, value := range map[string]string{
		"name": "till", "memory": "160M", "image": u.files.Disk, "size": "", "cdrom": u.createISO("installer.iso"),
		"kernel": u.files.Kernel, "initrd": u.files.Initrd, "append": line, "ip": lab.GuestAddr + "/24", "gateway": lab.SwitchAddr,
	} {
		u.fill(name, value)
	}
	u.awaitElement("input[value=restart]:checked", "")
	u.click("label:has(input[value=resume])", "")
	u.checkPage("create")
	command := u.readText(".code pre")
	u.click("button", "Create on b")
	u.awaitElement(".heading", "running on b")

	// The command that the form displayed must create an identical guest.
	command = strings.NewReplacer("vmctl vm create till", `"$0" --socket "$1" vm create twin`, "--start", "--force").Replace(command)
	if out, err := exec.Command("sh", "-c", command, u.VmctlPath, u.B.APISocket()).CombinedOutput(); err != nil {
		u.t.Fatalf("%s: %v: %s", command, err, out)
	}
	if form, typed := u.normalizedSpec("till"), u.normalizedSpec("twin"); form != typed {
		u.t.Errorf("the form created\n%s\nthe equivalent command created\n%s", form, typed)
	}
	u.vmctl(u.B, "vm", "set", "twin", "--ip", "10.77.0.98/24") // the same address has needed --force
}

// runInGuest types a command on the guest's serial console and waits until the terminal shows want.
func (u *user) runInGuest(command, want string) {
	u.t.Helper()
	u.openPage("guests/till/serial")
	u.waitUntil(findScript(terminalSelector, "") + " && " + findScript(".badge.good", "connected"))
	u.click(".glass", "")
	u.typeLine(command)
	u.awaitElement(terminalSelector, want)
}

func (u *user) testSerialConsole() {
	// The page misses output between reading the log and connecting, so wait until the boot has
	// finished.
	till, err := u.B.API().VM(u.t.Context(), "till")
	must(u.t, err)
	must(u.t, lab.Eventually(u.t.Context(), 150*time.Second, func() error {
		output, err := os.ReadFile(filepath.Join(u.B.StateDir(), "guests", till.UUID, "serial.log"))
		if err == nil && !strings.Contains(string(output), "ready>") {
			err = errors.New("the guest shows no prompt")
		}
		return err
	}))
	u.click(".tabs a", "Serial")
	u.awaitElement(terminalSelector, "ready>")
	u.awaitElement(terminalSelector, "EXT4-fs") // from the boot log
	u.runInGuest(`clear; kept=$((6*7)); echo "said:$kept`+xssPayload+`"`, "said:42"+xssPayload)
	u.awaitNoElement("main img", "")
	u.pressKey("]", 221, ctrlModifier)
	u.waitUntil(`!document.activeElement.closest('.glass')`)
	u.checkPage("serial")
}

func (u *user) testScreen() {
	// The text is long enough to span several checkpoints, during whose pauses QEMU would drop
	// keys.
	text := strings.Repeat(`Hello, <World> & "3_a.m."! The quick brown fox jumps over the lazy dog: 0123456789`, 8)
	u.vmctl(u.B, "vm", "set", "till", "--interval", "0.1")
	u.runInGuest(`cat /dev/tty1 >/keys & echo listens:$kept`, "listens:42")
	u.click(".tabs a", "Screen")
	u.click("button", "Paste as keys")
	u.fill("text", text+"\n")
	u.click("dialog button", "Type")
	u.awaitElement(".job", "")
	u.awaitElement(".glass canvas:focus", "")
	u.awaitJobs()
	u.waitUntil(`(c => c.getContext('2d').getImageData(0, 0, c.width, c.height).data.some((v, i) => i % 4 < 3 && v > 100))` +
		`(document.querySelector('.glass canvas'))`)
	u.checkPage("screen")
	u.click(".glass canvas", "")
	u.typeLine("by hand")
	u.runInGuest(`cat /keys; echo end:$kept`, "end:42")
	// Ignore spaces, because a wrapped terminal row may lose its trailing space.
	if shown := u.readText(terminalSelector); !strings.Contains(strings.Join(strings.Fields(shown), ""), strings.ReplaceAll(text+"by hand", " ", "")) {
		u.t.Errorf("the guest received %s", shown)
	}
	u.vmctl(u.B, "vm", "set", "till", "--interval", "0.5")
}

func (u *user) testChangeCD() {
	u.reload() // the page may not yet know of the last command
	u.click(".drive button", "Eject")
	u.awaitElement(".drive", "empty")
	u.awaitJobs()
	u.click(".drive button", "Insert")
	u.fill("image", u.createISO("tools.iso"))
	u.click("dialog button", "Insert")
	u.awaitElement(".drive", "tools.iso")
}

func (u *user) testTakeSnapshots() {
	u.openPage("guests/till/snapshots")
	for _, snapshot := range [][2]string{{"installed", xssPayload}, {"before-update", "Prices of December"}} {
		u.click("button", "Take a snapshot")
		u.fill("name", snapshot[0])
		u.fill("description", snapshot[1])
		u.click("dialog button", "Take")
		u.awaitElement("[data-snapshot="+snapshot[0]+"]", snapshot[1])
		u.awaitJobs()
	}
	u.awaitNoElement("main img", "")
	u.runInGuest(`kept=$((kept+1)); echo changed:$kept`, "changed:43")
}

func (u *user) testRestoreSnapshot() {
	u.openPage("guests/till/snapshots")
	u.click("[data-snapshot=installed] button", "Restore")
	u.click("dialog button", "Restore")
	u.awaitElement(".job:is(.good, .warn)", "is saved as snapshot")
	u.awaitJobs()
	u.awaitElement(".tree .tree [data-snapshot=before-update]", "")
	u.checkPage("snapshots")
	u.runInGuest(`echo restored:$kept`, "restored:42")
}

func (u *user) testGraphs() {
	u.openPage("guests/till/graphs")
	u.waitUntil(`document.querySelector('.graph .line')?.getAttribute('d').split('L').length > 4`)
	u.checkPage("graphs")
	u.openPage("guests/stock/graphs")
	u.awaitElement("h1", "stock")
	u.click(".switch button", "Hour")
	u.awaitElement(".switch [aria-pressed=true]", "Hour")
	u.awaitElement(".graph .line", "")
	u.openPage("guests/till/events")
	u.awaitElement(".events", "snapshot-taken")
	u.checkPage("guest-events")
}

func (u *user) testPowerButtons() {
	u.runInGuest(`echo 1 >/proc/sys/kernel/ctrl-alt-del; echo armed:$kept`, "armed:42")
	u.openPage("guests/till/screen")
	u.click("button", "Ctrl-Alt-Del")
	u.click("dialog button", "Send")
	u.awaitElement(".glass canvas:focus", "")
	u.openPage("guests/till/serial")
	u.awaitElement(terminalSelector, "recovery complete") // printed by ext4 during the reboot
	u.awaitElement(terminalSelector, "ready>")
	u.runInGuest(`echo booted:${kept:-$((3*3))}`, "booted:9")
	for _, step := range [][3]string{{"Pause", "", "paused"}, {"Resume", "", "running"}, {"Force off", "asks", "stopped"}, {"Start", "", "running"}} {
		u.click(".heading button", step[0])
		if step[1] != "" {
			u.click("dialog button", step[0])
		}
		u.awaitElement(".heading", fmt.Sprintf("%s on b", step[2]))
		u.awaitJobs()
	}
	u.openPage("guests/twin")
	u.click(".heading button", "Remove")
	u.fill("name", "twin")
	u.click("dialog button", "Remove")
	u.awaitElement("[data-guest=till]", "")
	u.awaitNoElement("[data-guest=twin]", "")
}
