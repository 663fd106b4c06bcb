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

	"vmctl/node/e2e/lab"
)

// browserNetScript connects the browser to the lab's switch with its own veth pair. The browser can
// reach nothing else, and never sees a host's link go down, which would make it drop its
// connections.
const plugIn = `ip link add eth0 type veth peer name pbrowser netns "$0" && ip -n "$0" link set pbrowser master sw0 up &&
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
	calls   io.Writer
	answers chan message
	last    int
	session string

	mu     sync.Mutex
	events []message
}

func startChromium(t *testing.T, l *lab.Lab) *chromium {
	t.Helper()
	theirCalls, calls, err := os.Pipe()
	must(t, err)
	answers, theirAnswers, err := os.Pipe()
	must(t, err)
	// The lab needs root, and Chromium starts as root only with --no-sandbox.
	cmd := exec.Command("sh", "-c", plugIn, l.SwitchNS(), *browser, "--headless", "--no-sandbox", "--remote-debugging-pipe", "--user-data-dir="+t.TempDir(),
		"--ignore-certificate-errors", "--no-proxy-server", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars",
		"--disable-background-networking", "--disable-component-update", "--disable-sync")
	cmd.ExtraFiles, cmd.SysProcAttr = []*os.File{theirCalls, theirAnswers}, &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWPID}
	must(t, cmd.Start())
	theirCalls.Close()
	theirAnswers.Close()
	c := &chromium{calls: calls, answers: make(chan message, 16)}
	go c.listen(answers)
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // also kills the rest of its PID namespace
		_ = cmd.Wait()
		calls.Close()
		answers.Close()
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
	defer close(c.answers)
	for reader := bufio.NewReader(from); ; {
		var m message
		data, err := reader.ReadBytes(0)
		if err != nil || json.Unmarshal(data[:len(data)-1], &m) != nil {
			return
		}
		if m.ID != 0 {
			c.answers <- m
			continue
		}
		c.mu.Lock()
		c.events = append(c.events, m)
		c.mu.Unlock()
	}
}

// takeEvents returns the events received since the previous call.
func (c *chromium) heard() (events []message) {
	c.mu.Lock()
	defer c.mu.Unlock()
	events, c.events = c.events, nil
	return events
}

func (c *chromium) call(method string, params object, result any) error {
	c.last++
	data, err := json.Marshal(object{"id": c.last, "sessionId": c.session, "method": method, "params": params})
	if err == nil {
		_, err = c.calls.Write(append(data, 0))
	}
	for bound := time.After(time.Minute); err == nil; {
		select {
		case m, ok := <-c.answers:
			switch {
			case !ok:
				err = io.ErrUnexpectedEOF
			case m.ID != c.last:
			case m.Error != nil:
				err = fmt.Errorf("%s", m.Error)
			case result == nil:
				return nil
			default:
				return json.Unmarshal(m.Result, result)
			}
		case <-bound:
			err = os.ErrDeadlineExceeded
		}
	}
	return fmt.Errorf("%s in %s: %w", method, *browser, err)
}
