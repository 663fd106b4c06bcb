//go:build long

package console

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// browserNetScript connects the browser to the lab's switch with its own veth pair. The browser can
// reach nothing else, and never sees a host's link go down, which would make it drop its
// connections.
const browserNetScript = `ip link add eth0 type veth peer name pbrowser netns "$0" && ip -n "$0" link set pbrowser master sw0 up &&
ip link set eth0 addrgenmode none && ip addr add 10.77.0.200/24 dev eth0 && ip link set eth0 up && ip link set lo up && exec "$@"`

// message is a request, response or event of the Chrome DevTools Protocol.
type message struct {
	ID      int             `json:"id,omitempty"`
	Session string          `json:"sessionId,omitempty"`
	Method  string          `json:"method,omitempty"`
	Params  json.RawMessage `json:"params,omitempty"`
	Result  json.RawMessage `json:"result,omitempty"`
	Error   json.RawMessage `json:"error,omitempty"`
}

type object = map[string]any

// chromium is a DevTools connection to a headless browser with one tab.
type chromium struct {
	requests  io.Writer
	responses chan message
	lastID    int
	session   string

	mu     sync.Mutex
	events []message
}

func startChromium(t *testing.T, l *lab.Lab) *chromium {
	t.Helper()
	return startChromiumAfter(t, browserNetScript, l.SwitchNetNamespace())
}

// startChromiumAfter starts the browser through a script that gives it its network. The script gets argument as $0.
func startChromiumAfter(t *testing.T, netScript, argument string) *chromium {
	t.Helper()
	childRequests, requests, err := os.Pipe()
	must(t, err)
	responses, childResponses, err := os.Pipe()
	must(t, err)
	// The lab needs root, and Chromium starts as root only with --no-sandbox.
	cmd := exec.Command("sh", "-c", netScript, argument, *browser,
		"--headless", "--no-sandbox", "--remote-debugging-pipe", "--user-data-dir="+t.TempDir(),
		"--ignore-certificate-errors", "--no-proxy-server", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars",
		"--disable-background-networking", "--disable-component-update", "--disable-sync")
	cmd.ExtraFiles, cmd.SysProcAttr = []*os.File{childRequests, childResponses}, &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWPID}
	must(t, cmd.Start())
	childRequests.Close()
	childResponses.Close()
	c := &chromium{requests: requests, responses: make(chan message, 16)}
	go c.listen(responses)
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // also kills the rest of its PID namespace
		_ = cmd.Wait()
		requests.Close()
		responses.Close()
	})
	var tab struct{ TargetID, SessionID string }
	must(t, c.call("Target.createTarget", object{"url": "about:blank"}, &tab))
	must(t, c.call("Target.attachToTarget", object{"targetId": tab.TargetID, "flatten": true}, &tab))
	c.session = tab.SessionID
	for _, domain := range []string{"Runtime", "Log", "Network", "Page"} {
		must(t, c.call(domain+".enable", object{}, nil))
	}
	must(t, c.call("Emulation.setFocusEmulationEnabled", object{"enabled": true}, nil))
	return c
}

func (c *chromium) listen(from io.Reader) {
	defer close(c.responses)
	for reader := bufio.NewReader(from); ; {
		var m message
		data, err := reader.ReadBytes(0)
		if err != nil || json.Unmarshal(data[:len(data)-1], &m) != nil {
			return
		}
		if m.ID != 0 {
			c.responses <- m
			continue
		}
		c.mu.Lock()
		c.events = append(c.events, m)
		c.mu.Unlock()
	}
}

// takeEvents returns the events received since the previous call.
func (c *chromium) takeEvents() (events []message) {
	c.mu.Lock()
	defer c.mu.Unlock()
	events, c.events = c.events, nil
	return events
}

func (c *chromium) call(method string, params object, result any) error {
	c.lastID++
	data, err := json.Marshal(object{"id": c.lastID, "sessionId": c.session, "method": method, "params": params})
	if err == nil {
		_, err = c.requests.Write(append(data, 0))
	}
	for timeout := time.After(time.Minute); err == nil; {
		select {
		case m, ok := <-c.responses:
			switch {
			case !ok:
				err = io.ErrUnexpectedEOF
			case m.ID != c.lastID:
			case m.Error != nil:
				err = fmt.Errorf("%s", m.Error)
			case result == nil:
				return nil
			default:
				return json.Unmarshal(m.Result, result)
			}
		case <-timeout:
			err = os.ErrDeadlineExceeded
		}
	}
	return fmt.Errorf("%s in %s: %w", method, *browser, err)
}

const axeViolationsScript = `axe.run({resultTypes: ['violations']}).then(found => found.violations.filter(v => ['serious', 'critical'].includes(v.impact))
	.map(v => v.id + ': ' + v.nodes.slice(0, 3).map(n => n.html.slice(0, 120) + ' ' + n.failureSummary).join('; ')))`

const nextPaintScript = `new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))`

func (u *user) setViewport(width, height int, scheme string) {
	u.t.Helper()
	u.mustCall("Emulation.setDeviceMetricsOverride", object{"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false})
	u.mustCall("Emulation.setEmulatedMedia", object{"features": []object{
		{"name": "prefers-color-scheme", "value": scheme},
		{"name": "prefers-reduced-motion", "value": "reduce"},
	}})
	must(u.t, u.eval("scrollTo(0, 0), "+nextPaintScript, nil))
}

func (u *user) axeViolations() (found []string) {
	u.t.Helper()
	var loaded bool
	must(u.t, u.eval("'axe' in window", &loaded))
	if !loaded {
		axe, err := os.ReadFile(*axeCore)
		must(u.t, err)
		must(u.t, u.eval(string(axe), nil))
	}

	must(u.t, u.eval(axeViolationsScript, &found))
	return found
}

// checkPage renders the page at phone and desktop widths, in dark and light mode, and saves a
// screenshot of each. The page must fit the width, and axe-core must find no serious accessibility
// violation.
func (u *user) checkPage(name string) {
	u.t.Helper()
	for _, width := range []int{390, 1280} {
		for _, scheme := range []string{"dark", "light"} {
			var size [2]int
			u.setViewport(width, 850, scheme)
			must(u.t, u.eval("[document.documentElement.scrollWidth, document.documentElement.scrollHeight]", &size))
			u.setViewport(width, min(size[1], 2200), scheme)
			variant := fmt.Sprintf("%s-%d-%s", name, width, scheme)
			u.screenshot(variant)
			found := u.axeViolations()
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

type sentRequest struct {
	URL, Method string
	Headers     map[string]string
}

var (
	callOnGuest = regexp.MustCompile(`/v1/vms/|/drills/`)
	// A preview changes nothing, and the removal and the clone of a snapshot go by its ID.
	callBesideGuest = regexp.MustCompile(`/preview$|/snapshots/[^/]+(/clone)?$`)
)

// lacksCondition reports whether the request would act on a guest that has changed since the page has shown it.
func (r sentRequest) lacksCondition() bool {
	return r.Method != http.MethodGet && callOnGuest.MatchString(r.URL) && !callBesideGuest.MatchString(r.URL) && r.Headers[api.IfGuestHeader] == ""
}

// browserErrors returns, since the previous call, the browser's errors, unexpected dialogs and windows, requests to any
// origin other than the console, and those that lack a condition.
func (u *user) browserErrors() (all []string) {
	for _, event := range u.takeEvents() {
		var params struct {
			Type, URL string
			Entry     struct{ Level, URL, Text string }
			Request   sentRequest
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
			isError = isError || params.Request.lacksCondition()
		}
		if isError {
			all = append(all, fmt.Sprintf("%s: %.700s", event.Method, event.Params))
		}
	}
	return all
}
