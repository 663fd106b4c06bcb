//go:build long

package console

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// noLoadAlarms disables the load alarms, because the browser takes CPU time from the hosts.
const noLoadAlarms = "thresholds: {host-cpu: 100, guest-cpu: 100, memory-pressure: 100, disk-full: 0s, disk-latency: 0s, checkpoint-age: 0s}\n"

// newUser opens a browser beside a lab whose hosts are still off.
func newUser(t *testing.T, hosts int) *user {
	root, err := filepath.Abs("../../..") // a form takes only absolute paths
	must(t, err)
	binary, files, err := lab.BuildVmctlAndGuest(t.Context(), root, t.TempDir())
	must(t, err)
	l, err := lab.NewWithNodes(context.Background(), binary, hosts, t.Logf)
	must(t, err)
	t.Cleanup(func() { must(t, l.Close()) })
	for _, h := range l.Nodes() {
		must(t, h.WriteAgentConfig(noLoadAlarms))
	}

	u := newUserOf(t, startChromium(t, l), l)
	u.files = files
	return u
}

func newUserOf(t *testing.T, browser *chromium, l *lab.Lab) *user {
	must(t, os.MkdirAll(*screenshotDir, 0o755))
	u := &user{chromium: browser, Lab: l, t: t}
	u.setViewport(1440, 850, "light")
	return u
}

// newUserOfPair forms a pair with a witness among the given number of hosts.
func newUserOfPair(t *testing.T, hosts int) *user {
	u := newUser(t, hosts)
	u.formPair()
	return u
}

// slowLease suits hosts that share their CPUs with the browser.
const slowLease = "8s"

func (u *user) formPair() {
	must(u.t, u.FormCluster(u.t.Context()))
	u.vmctl(u.A, "ha", "timing", slowLease)
}

func (u *user) openConsoleOf(h *lab.Host) {
	u.origin = h.Addr + ":7443"
	u.navigate(u.loginLink(h))
	u.awaitElement("h1", "")
}

// addHost lets a host join with the command that the console shows.
func (u *user) addHost(h *lab.Host) {
	u.vmctl(h, strings.Fields(u.askForJoinCommand())[1:]...)
	must(u.t, u.A.WaitForEtcd(u.t.Context(), waitTimeout))
	u.awaitElement("[data-card="+h.Name+"]", h.Addr)
}

func (u *user) askForJoinCommand() string {
	u.openPage("hosts")
	u.click("button", "Add a host")
	u.submit()
	u.awaitElement("dialog pre", "cluster join")
	command := u.readText("dialog pre")
	u.click("dialog button", "Close")
	return command
}

// connectSites lets the site of source, which is then called leeds, replicate guests to that of hq.
func (u *user) connectSites(source, hq *lab.Host) {
	var link api.ConsoleLink
	must(u.t, json.Unmarshal([]byte(u.vmctl(hq, "--output", "json", "console", "enable")), &link))
	token := strings.TrimSpace(u.vmctl(hq, "dr", "accept", "leeds"))
	u.vmctl(source, "dr", "site", "add", "hq", "https://"+hq.Addr+":7443", "--token", token, "--fingerprint", link.Fingerprint)
}

// newDir creates a directory that all hosts share, and returns its location as a pool or a target.
func (u *user) newDir(name string, mode os.FileMode) string {
	path := filepath.Join(u.Dir, name)
	must(u.t, os.Mkdir(path, mode))
	return "dir:" + path
}

// tryStep runs a subtest in which the browser must log no error, and reports whether that has run to its end.
func (u *user) tryStep(name string, run func()) (isCompleted bool) {
	parent := u.t
	parent.Run(name, func(t *testing.T) {
		u.t = t
		defer u.discardErrors()
		run()
		isCompleted = true
	})

	u.t = parent
	if !isCompleted {
		u.screenshot("failed-" + name)
	}
	return isCompleted
}

// step is like tryStep. After a failure, the next step gets a fresh page.
func (u *user) step(name string, run func()) {
	if !u.tryStep(name, run) {
		u.reload()
	}
}

func (u *user) reload() {
	must(u.t, u.eval("window.isOld = true", nil))
	u.mustCall("Page.reload", nil)
	u.waitUntil("!window.isOld")
	u.awaitElement("h1", "")
}

// discardErrors drops the failed requests with the given statuses, which the browser logs as errors.
func (u *user) discardErrors(statuses ...string) {
	for _, entry := range u.browserErrors() {
		if !slices.ContainsFunc(statuses, func(status string) bool { return strings.Contains(entry, "status of "+status) }) {
			u.t.Error(entry)
		}
	}
}

// render returns the text of a component of the console. props is a JavaScript object.
func (u *user) render(module, component, props string) (text string) {
	must(u.t, u.eval(fmt.Sprintf(`Promise.all([%q, '/lib/ui.js'].map(path => import(location.origin + path))).then(([module, { html, render }]) => {
	    const card = document.createElement('div');
	    render(html(['<', ' ...', ' />'], module[%q], %s), card);
	    return card.textContent;
	  })`, module, component, props), &text))
	return text
}
