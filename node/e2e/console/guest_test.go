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

	"vmctl/node/e2e/lab"
)

// xssPayload would run a script and send a request to another host if a page treated it as HTML.
const hostile = `<img src=//10.77.0.1/x onerror=alert(1)>`

const terminal = ".xterm-rows"

func (u *user) cd(name string) string {
	image := filepath.Join(u.Dir, name)
	if out, err := exec.Command("xorriso", "-as", "mkisofs", "-o", image, "doc.go").CombinedOutput(); err != nil {
		u.t.Fatalf("make a CD: %v: %s", err, out)
	}
	return image
}

// normalizedSpec returns a guest's spec as JSON, without the fields that are unique to each guest.
func (u *user) spec(name string) string {
	v, err := u.B.API().VM(u.t.Context(), name)
	must(u.t, err)
	spec, err := json.Marshal(v.Spec)
	must(u.t, err)
	return regexp.MustCompile(`"(uuid|mac|copy)":"[^"]*"|"name":"`+name+`"`).ReplaceAllString(strings.ReplaceAll(string(spec), v.UUID, ""), "")
}

func (u *user) creates() {
	line := strings.Replace(lab.KernelLine(), "console=ttyS0", "console=ttyS0 guest.shell=1", 1) + " loglevel=7 note=it's"
	u.presses("n", 0, 0)
	u.fills("name", hostile)
	u.clicks("button", "Create on b")
	u.sees("form [role=alert]", "name")
	u.seesNo("main img", "")
	if said := u.complaints(); len(said) != 1 || !strings.Contains(said[0], "status of 400") {
		u.t.Errorf("of a name that is refused, the browser's log has %q", said)
	}
	u.clicks("summary", "")
	u.sees("details[open]", "")
	for name, value := range map[string]string{
		"name": "till", "memory": "160M", "image": u.files.Disk, "size": "", "cdrom": u.cd("installer.iso"),
		"kernel": u.files.Kernel, "initrd": u.files.Initrd, "append": line,
	} {
		u.fills(name, value)
	}
	u.looks("create")
	command := u.reads(".code pre")
	u.clicks("button", "Create on b")
	u.sees(".heading", "running on b")

	// The command that the form displayed must create an identical guest.
	command = strings.NewReplacer("vmctl vm create till", `"$0" --socket "$1" vm create twin`, "--start", "").Replace(command)
	if out, err := exec.Command("sh", "-c", command, u.Binary, u.B.Socket()).CombinedOutput(); err != nil {
		u.t.Fatalf("%s: %v: %s", command, err, out)
	}
	if form, typed := u.spec("till"), u.spec("twin"); form != typed {
		u.t.Errorf("the form has made\n%s\nits command\n%s", form, typed)
	}
}

// runInGuest types a command on the guest's serial console and waits until the terminal shows want.
func (u *user) asksGuest(command, answer string) {
	u.t.Helper()
	u.opens("guests/till/serial")
	u.until(find(terminal, "") + " && " + find(".badge.good", "connected"))
	u.clicks(".glass", "")
	u.types(command)
	u.sees(terminal, answer)
}

func (u *user) usesSerial() {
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
	u.clicks(".tabs a", "Serial line")
	u.sees(terminal, "ready>")
	u.sees(terminal, "EXT4-fs") // from the boot log
	u.asksGuest(`clear; kept=$((6*7)); echo "said:$kept`+hostile+`"`, "said:42"+hostile)
	u.seesNo("main img", "")
	u.presses("]", 221, control)
	u.until(`!document.activeElement.closest('.glass')`)
	u.looks("serial")
}

func (u *user) usesScreen() {
	// The text is long enough to span several checkpoints, during whose pauses QEMU would drop
	// keys.
	text := strings.Repeat(`Hello, <World> & "3_a.m."! The quick brown fox jumps over the lazy dog: 0123456789`, 8)
	u.runs(u.B, "vm", "set", "till", "--interval", "0.1")
	u.asksGuest(`cat /dev/tty1 >/keys & echo listens:$kept`, "listens:42")
	u.clicks(".tabs a", "Screen")
	u.clicks("button", "Paste as keys")
	u.fills("text", text+"\n")
	u.clicks("dialog button", "Type it")
	u.sees(".job", "")
	u.settles()
	u.until(`(c => c.getContext('2d').getImageData(0, 0, c.width, c.height).data.some((v, i) => i % 4 < 3 && v > 100))(document.querySelector('.glass canvas'))`)
	u.looks("screen")
	u.clicks(".glass canvas", "")
	u.types("by hand")
	u.asksGuest(`cat /keys; echo end:$kept`, "end:42")
	// Ignore spaces, because a wrapped terminal row may lose its trailing space.
	if shown := u.reads(terminal); !strings.Contains(strings.Join(strings.Fields(shown), ""), strings.ReplaceAll(text+"by hand", " ", "")) {
		u.t.Errorf("the guest has got %s", shown)
	}
	u.runs(u.B, "vm", "set", "till", "--interval", "0.5")
}

func (u *user) changesCD() {
	u.clicks(".drive button", "Eject")
	u.sees(".drive", "empty")
	u.settles()
	u.clicks(".drive button", "Insert")
	u.fills("image", u.cd("tools.iso"))
	u.clicks("dialog button", "Insert")
	u.sees(".drive", "tools.iso")
}

func (u *user) takesSnapshots() {
	u.opens("guests/till/snapshots")
	for _, one := range [][2]string{{"installed", hostile}, {"before-update", "Prices of December"}} {
		u.clicks("button", "Take a snapshot")
		u.fills("name", one[0])
		u.fills("description", one[1])
		u.clicks("dialog button", "Take")
		u.sees("[data-snapshot="+one[0]+"]", one[1])
		u.settles()
	}
	u.seesNo("main img", "")
	u.asksGuest(`kept=$((kept+1)); echo changed:$kept`, "changed:43")
}

func (u *user) restores() {
	u.opens("guests/till/snapshots")
	u.clicks("[data-snapshot=installed] button", "Restore")
	u.clicks("dialog button", "Restore")
	u.sees(".job.good", "is kept as")
	u.settles()
	u.sees(".tree .tree [data-snapshot=before-update]", "")
	u.looks("snapshots")
	u.asksGuest(`echo restored:$kept`, "restored:42")
}

func (u *user) seesGraphs() {
	u.opens("guests/till/graphs")
	u.until(`document.querySelector('.graph .line')?.getAttribute('d').split('L').length > 4`)
	u.looks("graphs")
	u.opens("guests/stock/graphs")
	u.sees("h1", "stock")
	u.clicks(".switch button", "Hour")
	u.sees(".switch [aria-pressed=true]", "Hour")
	u.sees(".graph .line", "")
	u.opens("guests/till/events")
	u.sees(".events", "snapshot-taken")
	u.looks("guest-events")
}

func (u *user) switchesPower() {
	u.asksGuest(`echo 1 >/proc/sys/kernel/ctrl-alt-del; echo armed:$kept`, "armed:42")
	u.opens("guests/till/screen")
	u.clicks("button", "Ctrl-Alt-Del")
	u.clicks("dialog button", "Send")
	u.opens("guests/till/serial")
	u.sees(terminal, "recovery complete") // printed by ext4 during the reboot
	u.sees(terminal, "ready>")
	u.asksGuest(`echo booted:${kept:-$((3*3))}`, "booted:9")
	for _, step := range [][3]string{{"Pause", "", "paused"}, {"Continue", "", "running"}, {"Switch off", "asks", "stopped"}, {"Start", "", "running"}} {
		u.clicks(".heading button", step[0])
		if step[1] != "" {
			u.clicks("dialog button", step[0])
		}
		u.sees(".heading", fmt.Sprintf("%s on b", step[2]))
		u.settles()
	}
	u.opens("guests/twin")
	u.clicks(".heading button", "Remove")
	u.fills("name", "twin")
	u.clicks("dialog button", "Remove")
	u.sees("[data-guest=till]", "")
	u.seesNo("[data-guest=twin]", "")
}
