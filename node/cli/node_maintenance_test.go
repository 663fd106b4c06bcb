package cli

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
)

// TestMovedText checks that only a guest that runs on its new node is reported as continuing there.
func TestMovedText(t *testing.T) {
	for state, want := range map[string]string{
		"": "continues on b", api.MovedStarting: "is starting on b", api.MovedStopped: "is stopped and belongs to b",
	} {
		if got := movedText(state, "b", false); got != want {
			t.Errorf("%q: %s", state, got)
		}
	}
}

// startDrainingAgent serves a fake agent whose drain finishes after two progress polls.
func startDrainingAgent(t *testing.T) {
	t.Helper()
	polled := make(chan struct{}, 2)
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if answer := map[string]string{
			"/v1/cluster": `{"self":"a","members":[{"name":"a"},{"name":"b"}]}`, "/v1/vms": `[{"name":"db","owner":"b"}]`,
		}[r.URL.Path]; answer != "" {
			fmt.Fprintln(w, answer)
			return
		}
		if strings.HasSuffix(r.URL.Path, "/emptying") {
			fmt.Fprintln(w, `{"guests":3,"done":1,"moving":[{"vm":"db","phase":"pre-copy","progress":0.4},{"vm":"web","phase":"stop-and-copy"}]}`)
			select {
			case polled <- struct{}{}:
			default:
			}
			return
		}
		<-polled
		<-polled
		fmt.Fprintln(w, `{"node":"a","on":true,"moved":["db"]}`)
	}), nil)
}

// TestDrainProgress checks that drain progress goes to standard error, one line per phase, and that
// the result goes to standard output.
func TestDrainProgress(t *testing.T) {
	startDrainingAgent(t)
	for _, command := range []string{"node maintenance on", "node shutdown"} {
		code, stdout, stderr := run("", splitArgs(command)...)
		want := "db: pre-copy (1 of 3 guests done)\nweb: stop-and-copy (1 of 3 guests done)\n"
		if code != 0 || stderr != want || !strings.Contains(stdout, "db  continues on b\n") {
			t.Errorf("%s: %d, %q, %q", command, code, stdout, stderr)
		}
	}
}

// TestDrainProgressOnTerminal checks that drain progress is a single line that fits the terminal.
func TestDrainProgressOnTerminal(t *testing.T) {
	startDrainingAgent(t)
	userEnd, programEnd := openPTY(t)
	if err := unix.IoctlSetWinsize(int(programEnd.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 25, Col: 60}); err != nil {
		t.Fatal(err)
	}
	output := make(chan string, 1)
	var reading sync.WaitGroup
	reading.Go(func() {
		seen, buffer := "", make([]byte, 1000)
		for !strings.HasSuffix(seen, "\r\x1b[K\r") {
			n, err := userEnd.Read(buffer)
			if err != nil {
				break
			}
			seen += string(buffer[:n])
		}
		output <- seen
	})
	if code := Main(splitArgs("vmctl node maintenance on"), strings.NewReader(""), io.Discard, programEnd); code != 0 {
		t.Errorf("exit code %d", code)
	}
	reading.Wait()
	const line = "1 of 3 guests done; db: pre-copy, 40 % of its disks; web: s"
	if seen := <-output; !strings.HasPrefix(seen, "\r\x1b[K"+line+"\r") || strings.Contains(seen, "\n") {
		t.Errorf("%q", seen)
	}
}

func TestRebootedGuestIsNotSaidToContinue(t *testing.T) {
	startFakeAgent(t, map[string]any{"node": "a", "moved": []string{"web"}, "rebooted": []string{"web"}})
	if _, out, _ := run("", "node", "shutdown"); strings.Contains(out, "continues") || !strings.Contains(out, "boots on") {
		t.Errorf("got %q", out)
	}
}
