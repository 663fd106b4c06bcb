package qga

import (
	"errors"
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
