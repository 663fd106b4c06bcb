package qmp

import (
	"bytes"
	"os"
	"testing"
)

// QEMU can crash if it reads a byte while it runs a command that takes a file.
func TestNothingFollowsCommandWithFile(t *testing.T) {
	body, err := encode("1", commandRequest{command: "getfd", file: os.Stdin})
	if err != nil || !bytes.HasSuffix(body, []byte("}")) {
		t.Errorf("the command is encoded as %q, %v; want it to end at its closing brace", body, err)
	}
}
