package cli

import (
	"strings"
	"testing"
)

func TestRemoteIsGivenOnce(t *testing.T) {
	for line, refused := range map[string]bool{
		"--remote a --remote b vm ls": true, "--remote a vm ls --remote=b": true, "--remote a vm ls": false, "vm ls --remote a": false,
	} {
		if _, err := reorderArgs(newApp(nil, nil, nil), strings.Fields("vmctl "+line)); (err != nil) != refused {
			t.Errorf("%s: %v", line, err)
		}
	}
}
