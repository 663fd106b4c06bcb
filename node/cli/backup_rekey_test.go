package cli

import (
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"vmctl/node/api"
)

func TestRekeySavesTheKeyFirst(t *testing.T) {
	file := filepath.Join(t.TempDir(), "key")
	var changes atomic.Int32
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var options api.RekeyOptions
		_ = json.NewDecoder(r.Body).Decode(&options)
		if saved, err := os.ReadFile(file); !options.DryRun {
			if changes.Add(1); err != nil || strings.TrimSpace(string(saved)) != strings.TrimSpace(options.Key) {
				t.Errorf("the key %q was sent while the file had %q: %v", options.Key, saved, err)
			}
		}
		_ = json.NewEncoder(w).Encode(api.RekeyedTarget{Name: "nas"})
	}), nil)
	for _, test := range []struct {
		flags, message string
		code, changes  int
	}{
		{"", "--key-file is needed", 2, 0},
		{"--key-file -", "/dev/stdin", 2, 0},
		{"--key-file " + file + "/nowhere", "Nothing was changed", 1, 0},
		{"--key-file " + file, "including future ones", 0, 1},
		{"--output json --key-file " + file, "including future ones", 0, 2},
	} {
		code, _, stderr := run("y\n", strings.Fields("backup target rekey nas "+test.flags)...)
		if code != test.code || int(changes.Load()) != test.changes || !strings.Contains(stderr, test.message) {
			t.Errorf("%s: exit code %d after %d changes: %s", test.flags, code, changes.Load(), stderr)
		}
	}
}
