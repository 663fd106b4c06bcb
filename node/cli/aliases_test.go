package cli

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
)

// TestFormerNames checks that a command line with a former command or flag name sends the same
// request, and has the same result, as the command line with the current name.
func TestFormerNames(t *testing.T) {
	target := api.BackupTarget{Name: "nas"}
	for _, test := range []struct {
		former, current string
		answer          any
		code            int
		request         string // a substring of the expected request
	}{
		{"backup place add nas dir:/mnt/nas", "backup target add nas dir:/mnt/nas", target, 0, "POST /v1/backup/places"},
		{"backup place ls", "backup target ls", []api.BackupTarget{target}, 0, "GET /v1/backup/places"},
		{"backup place rm nas", "backup target rm nas", struct{}{}, 0, "DELETE /v1/backup/places/nas"},
		{"vm kept web", "vm diverged web", exampleVM, 0, "GET /v1/vms/web"},
		{"vm kept web --rm 3", "vm diverged web --rm 3", struct{}{}, 0, "DELETE /v1/vms/web/kept/3"},
		{"ft try web --for 7s", "ft measure web --duration 7s", api.OutputBufferingMeasurement{State: api.HeldDone}, 0, `"seconds":7`},
		{"vm create web --apart-from db", "vm create web --anti-affinity db", exampleVM, 0, "apart_from:"},
		{"vm set web --apart-from=db", "vm set web --anti-affinity=db", exampleVM, 0, "apart_from:"},
		{"vm set web --settle 5m", "vm set web --failback-delay 5m", exampleVM, 0, "settle_seconds: 300"},
		{"vm set web -silence 10", "vm set web --hang-timeout 10", exampleVM, 0, "silence_seconds: 10"},
		{"vm set --hot-set 64M web", "vm set --activity-log 64M web", exampleVM, 0, "hot_set: 64M"},
		// The fake agent does not upgrade the connection, so both fail after the request.
		{"vm console web --screen", "vm console web --vnc", struct{}{}, 1, "/v1/vms/web/screen"},
		{"events --nodes here", "events --nodes local", api.Event{Kind: "x"}, 0, "GET /v1/events"},
		{"console token a --role look", "console token a --role viewer", api.Account{}, 0, `"role":"look"`},
		{"console token a --role operate", "console token a --role operator", api.Account{}, 0, `"role":"operate"`},
		{"console user a --role administer", "console user a --role admin", api.Account{}, 0, `"role":"administer"`},
	} {
		var results []string
		for _, line := range []string{test.former, test.current} {
			a := startFakeAgent(t, test.answer)
			code, stdout, stderr := run("a password\n", splitArgs(line)...)
			request := fmt.Sprint(a.calls, a.body)
			if code != test.code || !strings.Contains(request, test.request) {
				t.Errorf("vmctl %s: exit code %d, %s; sent %s", line, code, stderr, request)
			}
			results = append(results, request+stdout+stderr)
		}
		if results[0] != results[1] {
			t.Errorf("vmctl %s:\n%s\nvmctl %s:\n%s", test.former, results[0], test.current, results[1])
		}
	}
}

// TestCompletionOmitsFormerNames checks that completion offers only the current name of a command,
// but still continues after the former name.
func TestCompletionOmitsFormerNames(t *testing.T) {
	for _, test := range []struct{ line, offered, omitted string }{
		{"backup", "target", "place"}, {"vm", "diverged", "kept"}, {"ft", "measure", "try"}, {"backup place", "add", "run"},
		{"vm set --fail", "--failback-delay", "--memory"},
	} {
		// The parser reads the word to complete from os.Args.
		args := os.Args
		os.Args = splitArgs("vmctl " + test.line + " " + completionFlag)
		_, stdout, _ := run("", os.Args[1:]...)
		os.Args = args
		if names := strings.Fields(stdout); !slices.Contains(names, test.offered) || slices.Contains(names, test.omitted) {
			t.Errorf("vmctl %s: %q", test.line, names)
		}
	}
}
