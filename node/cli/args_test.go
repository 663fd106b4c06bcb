package cli

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
)

// TestWordsOfTheAPI covers the commands and flags for which the API has another word.
func TestWordsOfTheAPI(t *testing.T) {
	target := api.BackupTarget{Name: "nas", New: true}
	for _, test := range []struct {
		line    string
		answer  any
		code    int
		request string // a substring of the expected request
	}{
		{"backup target add nas dir:/mnt/nas", target, 0, "POST /v1/backup/places"},
		{"backup target ls", []api.BackupTarget{target}, 0, "GET /v1/backup/places"},
		{"backup target rm nas", struct{}{}, 0, "DELETE /v1/backup/places/nas"},
		{"vm diverged web", exampleVM, 0, "GET /v1/vms/web"},
		{"vm diverged web --rm 3", struct{}{}, 0, "DELETE /v1/vms/web/kept/3"},
		{"ft measure web --duration 7s", api.OutputBufferingMeasurement{State: api.HeldDone}, 0, `"seconds":7`},
		{"vm create web --anti-affinity db", exampleVM, 0, "apart_from:"},
		{"vm set web --anti-affinity=db", exampleVM, 0, "apart_from:"},
		{"vm set web --failback-delay 5m", exampleVM, 0, "settle_seconds: 300"},
		{"vm set web -hang-timeout 10", exampleVM, 0, "silence_seconds: 10"},
		{"vm set --activity-log 64M web", exampleVM, 0, "hot_set: 64M"},
		// The fake agent does not upgrade the connection, so this fails after the request.
		{"vm console web --vnc", struct{}{}, 1, "/v1/vms/web/screen"},
		{"events --nodes local", api.Event{Kind: "x"}, 0, "GET /v1/events"},
		{"events --nodes both", api.Event{Kind: "x"}, 0, "GET /v1/events"},
		{"console token a --role viewer", api.Account{}, 0, `"role":"look"`},
		{"console token a --role look", api.Account{}, 0, `"role":"look"`},
		{"console token a --role operator", api.Account{}, 0, `"role":"operate"`},
		{"console token a --role operate", api.Account{}, 0, `"role":"operate"`},
		{"console user a --role admin", api.Account{}, 0, `"role":"administer"`},
		{"console user a --role administer", api.Account{}, 0, `"role":"administer"`},
	} {
		a := startFakeAgent(t, test.answer)
		code, _, stderr := run("a password\n", splitArgs(test.line)...)
		request := fmt.Sprint(a.calls, a.body)
		if code != test.code || !strings.Contains(request, test.request) {
			t.Errorf("vmctl %s: exit code %d, %s; sent %s", test.line, code, stderr, request)
		}
	}
}

// TestCompletionOmitsAliases checks that completion offers only the name of a command, but still continues after its alias.
func TestCompletionOmitsAliases(t *testing.T) {
	for _, test := range []struct{ line, offered, omitted string }{
		{"vm", "reboot", "restart"}, {"backup target", "ls", "list"}, {"backup target", "add", "run"},
		{"vm restart --time", "--timeout", "--memory"}, {"vm set --fail", "--failback-delay", "--memory"},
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

func TestRemoteIsGivenOnce(t *testing.T) {
	for line, refused := range map[string]bool{
		"--remote a --remote b vm ls": true, "--remote a vm ls --remote=b": true, "--remote a vm ls": false, "vm ls --remote a": false,
	} {
		if _, err := reorderArgs(newApp(nil, nil, nil), strings.Fields("vmctl "+line)); (err != nil) != refused {
			t.Errorf("%s: %v", line, err)
		}
	}
}

func TestReorderArgs(t *testing.T) {
	for line, want := range map[string]string{
		"":                                     "",
		"vm ls":                                "vm ls",
		"vm show web":                          "vm show web",
		"vm create web --cpus 2":               "vm create --cpus 2 web",
		"vm create --cpus 2 web":               "vm create --cpus 2 web",
		"vm create web --cpus=2":               "vm create --cpus=2 web",
		"vm create web -cpus 2":                "vm create -cpus 2 web",
		"vm rm web --force":                    "vm rm --force web",
		"vm disk resize web d +1G --force":     "vm disk resize --force web d +1G",
		"vm rm --force web":                    "vm rm --force web",
		"vm rm web --force=false":              "vm rm --force=false web",
		"vm logs web -f":                       "vm logs -f web",
		"vm logs -f web":                       "vm logs -f web",
		"vm create -f web.yaml":                "vm create -f web.yaml",
		"vm create -f -":                       "vm create -f -",
		"vm create - --start":                  "vm create --start -- -",
		"vm create --start -f f":               "vm create --start -f f",
		"vm ls --output json":                  "--output json vm ls",
		"vm --output json ls":                  "--output json vm ls",
		"--output json vm ls":                  "--output json vm ls",
		"vm show web --output=json --socket s": "--output=json --socket s vm show web",
		// A flag's value is taken literally, even if it looks like a flag.
		"vm create web --append --quiet":    "vm create --append --quiet web",
		"vm create web --append -- --start": "vm create --append -- --start web",
		"vm create web --append=--quiet":    "vm create --append=--quiet web",
		"vm create web --disk 1G --disk 2G": "vm create --disk 1G --disk 2G web",
		"vm stop --timeout -5s web":         "vm stop --timeout -5s web",
		"vm set web --append --settle":      "vm set --append --settle web",
		"vm show -- --force":                "vm show -- --force",
		"vm show -- web":                    "vm show web",
		"vm show -- -- web":                 "vm show -- -- web",
		"vm rm web -- --force":              "vm rm -- web --force",
		// Durations and booleans are normalized for the parser.
		"vm stop web --timeout 120":                        "vm stop --timeout 2m0s web",
		"vm wait web --timeout=7d":                         "vm wait --timeout=168h0m0s web",
		"vm set web --interval 500ms --failback-delay=5m":  "vm set --interval 0.5 --failback-delay=300 web",
		"vm set web --autostart=on --standby=no --home on": "vm set --autostart=true --standby=false --home on web",
		// An argument never becomes the value of a flag that has none.
		"vm create web --memory": "vm create --memory",
		"vm wait web --state":    "vm wait --state",
		"vm ls --output":         "--output",
		"--socket":               "--socket",
		"vm create a b --memory": "vm create --memory",
		// Unknown flags and commands are left to the parser.
		"vm show web --nope":               "vm show --nope web",
		"vm show web --nope=1":             "vm show --nope=1 web",
		"vm show web --help":               "vm show --help web",
		"--version":                        "--version",
		"nope --nope":                      "--nope nope",
		"nope vm ls":                       "nope vm ls",
		"vm nope ls":                       "vm nope ls",
		"vm show ls":                       "vm show ls",
		"-- vm ls":                         "vm ls",
		"vm sh --generate-bash-completion": "vm sh --generate-bash-completion",
	} {
		args := append([]string{"vmctl"}, strings.Fields(line)...)
		given := slices.Clone(args)
		got, err := reorderArgs(newApp(nil, nil, nil), args)
		if err != nil {
			t.Errorf("%q: %v", line, err)
		}
		if strings.Join(got, " ") != strings.TrimSpace("vmctl "+want) {
			t.Errorf("%q: got %q, want %q", line, got[1:], want)
		}
		if !slices.Equal(args, given) {
			t.Errorf("%q: the input arguments were modified to %q", line, args)
		}
	}
	if got, err := reorderArgs(newApp(nil, nil, nil), nil); got != nil || err != nil {
		t.Errorf("no arguments: got %q, %v", got, err)
	}
}

func FuzzArrange(f *testing.F) {
	for _, line := range []string{"vm create web --cpus 2", "--output", "-- -", "vm rm -- --force", "vm wait --state"} {
		f.Add(line)
	}
	f.Fuzz(func(t *testing.T, line string) {
		args := append([]string{"vmctl"}, strings.Split(line, " ")...)
		got, err := reorderArgs(newApp(nil, nil, nil), slices.Clone(args))
		if err != nil && api.AsError(err).Code != api.Usage {
			t.Errorf("%q: %v", args, err)
		}
		if len(got) == 0 || got[0] != "vmctl" || len(got) > len(args)+len(line)+1 {
			t.Errorf("%q becomes %q", args, got)
		}
	})
}

func TestFlagsAreDecimal(t *testing.T) {
	for flag, want := range map[string]string{
		"--priority=010": "--priority=10", "--cpus=09": "--cpus=9", "--cpu-limit=500m": "--cpu-limit=500m",
		"--cpus=0x10": `--cpus: "0x10" is not a whole number`, "--interval=NaN": `--interval: "NaN" is not a time`,
	} {
		if got := fmt.Sprint(reorderArgs(newApp(nil, nil, nil), []string{"vmctl", "vm", "set", "web", flag})); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", flag, got, want)
		}
	}
}
