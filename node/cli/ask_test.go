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

// openPTY opens a pseudo-terminal and returns the user's end and the program's end.
func cliTerminal(t *testing.T) (person, program *os.File) {
	t.Helper()
	person, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	if err != nil {
		t.Fatal("no terminals here:", err)
	}
	t.Cleanup(func() { person.Close() })
	if err := unix.IoctlSetPointerInt(int(person.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	number, err := unix.IoctlGetInt(int(person.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	program, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { program.Close() })
	return person, program
}

// TestCtrlCAsksForConfirmation checks that a migration continues until the user confirms the
// cancellation.
func TestCtrlCAsks(t *testing.T) {
	ended := make(chan struct{})
	agentAt(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintln(w, `{"vm":"web","phase":"pre-copy"}`)
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
		close(ended)
	}), nil)
	caught := make(chan os.Signal, 10) // keeps SIGINT from killing the test
	signal.Notify(caught, os.Interrupt)
	defer signal.Stop(caught)
	person, program := cliTerminal(t)
	done := make(chan int, 1)
	go func() { done <- Main([]string{"vmctl", "migrate", "web"}, program, io.Discard, program) }()
	from := bufio.NewReader(person)
	until := func(word string) { t.Helper(); readUntil(t, from, word) }
	until("pre-copy")
	for _, step := range [][2]string{{"n", "goes on"}, {"y", "\n"}} {
		answer, then := step[0], step[1]
		if err := syscall.Kill(os.Getpid(), syscall.SIGINT); err != nil {
			t.Fatal(err)
		}
		until("[y/N] ")
		select {
		case <-ended:
			t.Fatal("the move was cancelled before its user had answered")
		case <-time.After(50 * time.Millisecond):
		}
		if _, err := person.WriteString(answer + "\n"); err != nil {
			t.Fatal(err)
		}
		until(then)
	}
	<-ended
	if code := <-done; code != Interrupted {
		t.Errorf("exit code %d", code)
	}
}

func readUntil(t *testing.T, from *bufio.Reader, word string) (said string) {
	t.Helper()
	for !strings.HasSuffix(said, word) {
		letter, err := from.ReadByte()
		if err != nil {
			t.Fatalf("%q, then %v", said, err)
		}
		said += string(letter)
	}
	return said
}

// TestProgressDoesNotErasePrompt checks that progress is suppressed while the prompt is open, and
// that no warning is lost as a result.
func TestQuestionStays(t *testing.T) {
	asked := make(chan struct{})
	agentAt(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintln(w, `{"vm":"web","phase":"pre-copy"}`)
		_ = http.NewResponseController(w).Flush()
		<-asked
		fmt.Fprintln(w, `{"vm":"web","phase":"commitment","warnings":["slowed"]}`)
		fmt.Fprintln(w, `{"vm":"web","phase":"done","warnings":["slowed"]}`)
	}), nil)
	person, program := cliTerminal(t)
	done := make(chan int, 1)
	go func() { done <- Main([]string{"vmctl", "migrate", "web"}, program, program, program) }()
	from := bufio.NewReader(person)
	readUntil(t, from, "pre-copy")
	if err := syscall.Kill(os.Getpid(), syscall.SIGINT); err != nil {
		t.Error(err)
	}
	readUntil(t, from, "[y/N] ")
	close(asked)
	if said := readUntil(t, from, "runs on"); strings.Contains(said, "commitment") || !strings.Contains(said, "slowed") {
		t.Errorf("after the question: %q", said)
	}
	<-done
}
