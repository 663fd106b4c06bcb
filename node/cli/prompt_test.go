package cli

import (
	"bufio"
	"io"
	"strings"
	"testing"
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
