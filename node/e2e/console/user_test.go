//go:build long

package console

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// waitTimeout must cover the longest wait: a guest appears in the metrics history only after it has
// run through one full minute of that history.
const waitTimeout = 150 * time.Second

// user operates the browser with mouse and keyboard.
type user struct {
	*chromium
	*lab.Lab
	t      *testing.T
	files  lab.GuestBootFiles
	origin string // host and port of the console
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (u *user) mustCall(method string, params object) {
	u.t.Helper()
	must(u.t, u.call(method, params, nil))
}

func (u *user) eval(script string, value any) error {
	var out struct {
		Result           struct{ Value json.RawMessage }
		ExceptionDetails json.RawMessage
	}
	err := u.call("Runtime.evaluate", object{"expression": script, "awaitPromise": true, "returnByValue": true}, &out)
	switch {
	case err != nil:
		return err
	case out.ExceptionDetails != nil:
		return fmt.Errorf("%.200s: %.600s", script, out.ExceptionDetails)
	case value == nil:
		return nil
	}
	return json.Unmarshal(out.Result.Value, value)
}

// waitUntil waits until a JavaScript expression is true.
func (u *user) waitUntil(script string) {
	u.t.Helper()
	must(u.t, lab.Eventually(u.t.Context(), waitTimeout, func() error {
		var holds bool
		if err := u.eval("Boolean("+script+")", &holds); err != nil || holds {
			return err
		}
		return fmt.Errorf("it never holds that %s", script)
	}))
}

// findScript returns a JavaScript expression for the first enabled element that matches selector
// and contains text.
func findScript(selector, text string) string {
	return fmt.Sprintf(`[...document.querySelectorAll(%q)].find(e => !e.disabled && !e.ariaDisabled &&
		e.textContent.replaceAll('\u00a0', ' ').includes(%q))`, selector, text)
}

func (u *user) awaitElement(selector, text string) {
	u.t.Helper()
	u.waitUntil(findScript(selector, text))
}

func (u *user) awaitNoElement(selector, text string) {
	u.t.Helper()
	u.waitUntil("!" + findScript(selector, text))
}

func (u *user) readText(selector string) (text string) {
	u.t.Helper()
	u.awaitElement(selector, "")
	must(u.t, u.eval(findScript(selector, "")+".textContent", &text))
	return text
}

// click clicks an element once it has stopped moving and nothing covers it.
func (u *user) click(selector, text string) {
	u.t.Helper()
	u.waitUntil(`(e => {
		if (!e) return false;
		e.scrollIntoView({block: 'center'});
		const box = e.getBoundingClientRect(), before = String(window.aim);
		window.aim = [box.x + box.width / 2, box.y + box.height / 2];
		return String(aim) === before && e.contains(document.elementFromPoint(...aim));
	})(` + findScript(selector, text) + `)`)
	var at [2]float64
	must(u.t, u.eval("aim", &at))
	for _, kind := range []string{"mousePressed", "mouseReleased"} {
		u.mustCall("Input.dispatchMouseEvent", object{"type": kind, "x": at[0], "y": at[1], "button": "left", "clickCount": 1})
	}
}

func (u *user) fill(name, value string) {
	u.t.Helper()
	u.click("[name="+name+"]", "")
	must(u.t, u.eval("document.activeElement.select()", nil))
	u.pressKey("Backspace", 8, 0)
	u.mustCall("Input.insertText", object{"text": value})
}

const ctrlModifier = 2 // Ctrl in the DevTools modifier mask

func (u *user) pressKey(key string, code, modifiers int) {
	u.t.Helper()
	event := object{"type": "keyDown", "key": key, "windowsVirtualKeyCode": code, "modifiers": modifiers}
	if key == "Enter" {
		event["text"] = "\r"
	} else if len(key) == 1 && modifiers == 0 {
		event["text"] = key
	}
	u.mustCall("Input.dispatchKeyEvent", event)
	event["type"] = "keyUp"
	u.mustCall("Input.dispatchKeyEvent", event)
}

// typeLine types a line key by key and presses Enter.
func (u *user) typeLine(line string) {
	u.t.Helper()
	for _, key := range line {
		u.pressKey(string(key), 0, 0)
	}
	u.pressKey("Enter", 13, 0)
}

// openPage waits for the jobs of the current page to finish, and navigates to another page.
func (u *user) openPage(page string) {
	u.t.Helper()
	u.awaitJobs()
	must(u.t, u.eval(fmt.Sprintf("location.hash = %q", "#/"+page), nil))
}

// awaitJobs waits until all jobs on the page have finished, and dismisses them. It fails the test
// if a job has failed.
func (u *user) awaitJobs() {
	u.t.Helper()
	u.awaitNoElement(".job:not(.good, .warn, .bad)", "")
	var failures []string
	must(u.t, u.eval(`[...document.querySelectorAll('.job.bad')].map(e => e.innerText)`, &failures))
	if len(failures) > 0 {
		u.t.Fatal(strings.Join(failures, "\n"))
	}
	u.waitUntil(`(document.querySelector('.job button')?.click(), !document.querySelector('.job'))`)
}

// vmctl runs a vmctl command that must succeed on h, and returns its output.
func (u *user) vmctl(h *lab.Host, args ...string) string {
	u.t.Helper()
	out, err := h.RunVmctl(u.t.Context(), args...)
	must(u.t, err)
	return out
}
