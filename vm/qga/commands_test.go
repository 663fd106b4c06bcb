package qga

import (
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"testing"
)

// Freeze and Thaw return the agent's count, IsFrozen tracks the state, and a second Freeze returns
// the agent's error.
func TestFreeze(t *testing.T) {
	frozen := false
	a := startAgent(t, &fakeAgent{answer: func(command string, _ map[string]any) string {
		switch command {
		case "guest-fsfreeze-freeze":
			if frozen {
				return `{"error": {"class": "GenericError", "desc": "the command is disabled"}}` + "\n"
			}
			frozen = true
			return `{"return": 2}` + "\n"
		case "guest-fsfreeze-thaw":
			frozen = false
			return `{"return": 2}` + "\n"
		}
		if frozen {
			return `{"return": "frozen"}` + "\n"
		}
		return `{"return": "thawed"}` + "\n"
	}})
	c, err := Dial(t.Context(), a.socket)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for _, want := range []bool{true, false} {
		count, err := c.Thaw(t.Context())
		if want {
			count, err = c.Freeze(t.Context())
		}
		is, failed := c.IsFrozen(t.Context())
		if err := errors.Join(err, failed); err != nil || count != 2 || is != want {
			t.Errorf("%d file systems, frozen: %v, %v", count, is, err)
		}
	}
	if _, err := c.Freeze(t.Context()); err != nil {
		t.Fatal(err)
	}
	var refused *Error
	if _, err := c.Freeze(t.Context()); !errors.As(err, &refused) {
		t.Errorf("frozen twice: %v", err)
	}
}

func TestMemoryUsed(t *testing.T) {
	text := "MemTotal:        1000 kB\nMemFree:          100 kB\nMemAvailable:     250 kB\n"
	a := startAgent(t, &fakeAgent{answer: func(command string, arguments map[string]any) string {
		switch command {
		case "guest-file-open":
			return "{\"return\": 1000}\n"
		case "guest-file-read":
			return fmt.Sprintf("{\"return\": {\"count\": %d, \"eof\": true, \"buf-b64\": %q}}\n", len(text), base64.StdEncoding.EncodeToString([]byte(text)))
		}
		return replyOK(command, arguments)
	}})
	c, err := Dial(t.Context(), a.socket)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if used, err := c.MemoryUsedFraction(t.Context()); err != nil || used != 0.75 {
		t.Errorf("%v, %v", used, err)
	}
	if !slices.Contains(a.commands, "guest-file-close") {
		t.Error("the file stays open in the guest")
	}
	for _, text = range []string{"", "MemTotal: 5 kB\n", "MemTotal: 5 kB\nMemAvailable: 9 kB\n", "MemTotal: NaN kB\nMemAvailable: 9 kB\n"} {
		if used, err := c.MemoryUsedFraction(t.Context()); !errors.Is(err, errProtocol) {
			t.Errorf("%q: %v, %v", text, used, err)
		}
	}
}
