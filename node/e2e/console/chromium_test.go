//go:build long

package console

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"testing"
	"time"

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
	childRequests, requests, err := os.Pipe()
	must(t, err)
	responses, childResponses, err := os.Pipe()
	must(t, err)
	// The lab needs root, and Chromium starts as root only with --no-sandbox.
	cmd := exec.Command("sh", "-c", browserNetScript, l.SwitchNetNamespace(), *browser, "--headless", "--no-sandbox", "--remote-debugging-pipe", "--user-data-dir="+t.TempDir(),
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
