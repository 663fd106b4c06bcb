package qmp

import (
	"os"
	"strings"
	"testing"
)

// QEMU can crash if it reads a byte while it runs a command that takes a file.
func TestNothingFollowsCommandWithFile(t *testing.T) {
	c := newClient(nil, nil)
	if err := c.SendAhead("getfd", "cont", nil); err != nil {
		t.Fatal(err)
	}
	if _, text := c.frame(packet{&call{command: "getfd"}, `{"execute":"getfd"`, os.Stdin}); !strings.HasSuffix(text, "}") {
		t.Errorf("the command is sent as %q; want it to end at its closing brace", text)
	}
}

func TestPredictedCommandTakesTwoBytes(t *testing.T) {
	c := newClient(nil, nil)
	if err := c.SendAhead("cont", "stop", nil); err != nil {
		t.Fatal(err)
	}
	c.frame(packet{&call{command: "cont"}, `{"execute":"cont"`, nil})
	if withdrawal, text := c.frame(packet{&call{command: "stop"}, `{"execute":"stop"`, nil}); withdrawal+text != "\"}\n" {
		t.Errorf("stop is sent as %q", withdrawal+text)
	}
}
