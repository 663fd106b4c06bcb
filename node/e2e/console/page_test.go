//go:build long

package console

import (
	"encoding/json"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strings"
)

const axeViolationsScript = `axe.run({resultTypes: ['violations']}).then(found => found.violations.filter(v => ['serious', 'critical'].includes(v.impact))
	.map(v => v.id + ': ' + v.nodes.slice(0, 3).map(n => n.html.slice(0, 120) + ' ' + n.failureSummary).join('; ')))`

const nextPaintScript = `new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))`

func (u *user) setViewport(width, height int, scheme string) {
	u.t.Helper()
	u.mustCall("Emulation.setDeviceMetricsOverride", object{"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false})
	u.mustCall("Emulation.setEmulatedMedia", object{"features": []object{{"name": "prefers-color-scheme", "value": scheme}, {"name": "prefers-reduced-motion", "value": "reduce"}}})
	must(u.t, u.eval("scrollTo(0, 0), "+nextPaintScript, nil))
}

// checkPage renders the page at phone and desktop widths, in dark and light mode, and saves a
// screenshot of each. The page must fit the width, and axe-core must find no serious accessibility
// violation.
func (u *user) checkPage(name string) {
	u.t.Helper()
	axe, err := os.ReadFile(*axeCore)
	must(u.t, err)
	var loaded bool
	must(u.t, u.eval("'axe' in window", &loaded))
	if !loaded {
		must(u.t, u.eval(string(axe), nil))
	}
	for _, width := range []int{390, 1440} {
		for _, scheme := range []string{"dark", "light"} {
			var size [2]int
			u.setViewport(width, 850, scheme)
			must(u.t, u.eval("[document.documentElement.scrollWidth, document.documentElement.scrollHeight]", &size))
			u.setViewport(width, min(size[1], 2200), scheme)
			variant := fmt.Sprintf("%s-%d-%s", name, width, scheme)
			u.screenshot(variant)
			var found []string
			must(u.t, u.eval(axeViolationsScript, &found))
			if size[0] > width {
				found = append(found, fmt.Sprintf("it is %d pixels wide", size[0]))
			}
			if len(found) > 0 {
				u.t.Errorf("%s: %s", variant, strings.Join(found, "\n"))
			}
		}
	}
	u.setViewport(1440, 850, "light")
}

func (u *user) screenshot(name string) {
	u.t.Helper()
	var shot struct{ Data []byte }
	must(u.t, u.call("Page.captureScreenshot", object{"optimizeForSpeed": true}, &shot))
	must(u.t, os.WriteFile(filepath.Join(*screenshotDir, name+".png"), shot.Data, 0o644))
}

// browserErrors returns the browser's errors, unexpected dialogs and windows, and requests to any
// origin other than the console since the previous call.
func (u *user) browserErrors() (all []string) {
	for _, event := range u.takeEvents() {
		var params struct {
			Type, URL string
			Entry     struct{ Level, URL, Text string }
			Request   struct{ URL string }
		}
		must(u.t, json.Unmarshal(event.Params, &params))
		var isError bool
		switch event.Method {
		case "Runtime.exceptionThrown", "Page.javascriptDialogOpening", "Page.windowOpen":
			isError = true
		case "Runtime.consoleAPICalled", "Log.entryAdded":
			noTargetYet := strings.Contains(params.Entry.URL, "/v1/backup/backups") && strings.Contains(params.Entry.Text, "404")
			isError = params.Type == "error" || params.Entry.Level == "error" && !noTargetYet
		case "Network.requestWillBeSent", "Network.webSocketCreated":
			to, err := url.Parse(params.URL + params.Request.URL)
			isError = err != nil || to.Host != u.origin && to.Scheme != "data" && to.Scheme != "about"
		}
		if isError {
			all = append(all, fmt.Sprintf("%s: %.700s", event.Method, event.Params))
		}
	}
	return all
}
