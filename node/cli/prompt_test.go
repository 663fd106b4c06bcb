package cli

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// TestPasswordPrompt checks that both commands that take a password ask twice without echo, and
// send the password only if the entries match.
func TestPasswordPrompt(t *testing.T) {
	for _, line := range []string{"console user anna", "vm create web --user anna --password -"} {
		for second, want := range map[string]int{"hunter22\r": 0, "hunter23\r": 2, "\x03": exitInterrupted} {
			a := startFakeAgent(t, struct{}{})
			userEnd, programEnd := openPTY(t)
			done := make(chan int, 1)
			go func() { done <- Main(splitArgs("vmctl "+line), programEnd, io.Discard, programEnd) }()
			from, shown := bufio.NewReader(userEnd), ""
			for _, step := range [][2]string{{"Password: ", "hunter22\r"}, {"Repeat the password: ", second}} {
				shown += readUntil(t, from, step[0])
				if _, err := userEnd.WriteString(step[1]); err != nil {
					t.Fatal(err)
				}
			}
			if code := <-done; code != want || strings.Contains(a.body, "hunter22") != (want == 0) || strings.Contains(shown, "hunter") {
				t.Errorf("%s, then %q: exit code %d, shown %q, sent %q", line, second, code, shown, a.body)
			}
		}
	}
}

// openPTY opens a pseudo-terminal and returns the user's end and the program's end.
func openPTY(t *testing.T) (userEnd, programEnd *os.File) {
	t.Helper()
	userEnd, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	if err != nil {
		t.Fatal("cannot open a pseudo-terminal:", err)
	}
	t.Cleanup(func() { userEnd.Close() })
	if err := unix.IoctlSetPointerInt(int(userEnd.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	number, err := unix.IoctlGetInt(int(userEnd.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	programEnd, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { programEnd.Close() })
	return userEnd, programEnd
}

// TestCtrlCAsksForConfirmation checks that a migration continues until the user confirms the
// cancellation.
func TestCtrlCAsksForConfirmation(t *testing.T) {
	ended := make(chan struct{})
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, `{"vm":"web","phase":"pre-copy"}`)
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
		close(ended)
	}), nil)
	caught := make(chan os.Signal, 10) // keeps SIGINT from killing the test
	signal.Notify(caught, os.Interrupt)
	defer signal.Stop(caught)
	userEnd, programEnd := openPTY(t)
	done := make(chan int, 1)
	go func() { done <- Main([]string{"vmctl", "migrate", "web"}, programEnd, io.Discard, programEnd) }()
	from := bufio.NewReader(userEnd)
	until := func(text string) { t.Helper(); readUntil(t, from, text) }
	until("pre-copy")
	for _, step := range [][2]string{{"n", "Continuing."}, {"y", "\n"}} {
		answer, then := step[0], step[1]
		if err := syscall.Kill(os.Getpid(), syscall.SIGINT); err != nil {
			t.Fatal(err)
		}
		until("[y/N] ")
		select {
		case <-ended:
			t.Fatal("the migration was cancelled before the user answered")
		case <-time.After(50 * time.Millisecond):
		}
		if _, err := userEnd.WriteString(answer + "\n"); err != nil {
			t.Fatal(err)
		}
		until(then)
	}
	<-ended
	if code := <-done; code != exitInterrupted {
		t.Errorf("exit code %d", code)
	}
}

func readUntil(t *testing.T, from *bufio.Reader, text string) (output string) {
	t.Helper()
	for !strings.HasSuffix(output, text) {
		b, err := from.ReadByte()
		if err != nil {
			t.Fatalf("%q, then %v", output, err)
		}
		output += string(b)
	}
	return output
}

// TestProgressDoesNotErasePrompt checks that progress is suppressed while the prompt is open, and
// that no warning is lost as a result.
func TestProgressDoesNotErasePrompt(t *testing.T) {
	asked := make(chan struct{})
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintln(w, `{"vm":"web","phase":"pre-copy"}`)
		_ = http.NewResponseController(w).Flush()
		<-asked
		fmt.Fprintln(w, `{"vm":"web","phase":"commitment","warnings":["slowed"]}`)
		fmt.Fprintln(w, `{"vm":"web","phase":"done","warnings":["slowed"]}`)
	}), nil)
	userEnd, programEnd := openPTY(t)
	done := make(chan int, 1)
	go func() { done <- Main([]string{"vmctl", "migrate", "web"}, programEnd, programEnd, programEnd) }()
	from := bufio.NewReader(userEnd)
	readUntil(t, from, "pre-copy")
	if err := syscall.Kill(os.Getpid(), syscall.SIGINT); err != nil {
		t.Error(err)
	}
	readUntil(t, from, "[y/N] ")
	close(asked)
	if output := readUntil(t, from, "runs on"); strings.Contains(output, "commitment") || !strings.Contains(output, "slowed") {
		t.Errorf("output after the prompt: %q", output)
	}
	<-done
}
