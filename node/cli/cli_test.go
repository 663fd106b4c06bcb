package cli

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"

	"vmctl/ha/golden"
	"vmctl/node/api"
	"vmctl/node/version"
	"vmctl/vm"
)

// run calls Main as a shell would, and returns the exit code and the output.
func run(stdin string, args ...string) (code int, stdout, stderr string) {
	var out, errOut bytes.Buffer
	code = Main(append([]string{"vmctl"}, args...), strings.NewReader(stdin), &out, &errOut)
	return code, out.String(), errOut.String()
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
		if len(got) == 0 || got[0] != "vmctl" || len(got) > len(args)+1 {
			t.Errorf("%q becomes %q", args, got)
		}
	})
}

func TestParseDeviceOptions(t *testing.T) {
	cwd, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for _, test := range []struct{ flag, text, want string }{
		{"disk", "10G", `{"size":"10G"}`},
		{"disk", "size=10G,name=root,format=qcow2", `{"format":"qcow2","name":"root","size":"10G"}`},
		{"disk", "10G,name=root", `{"name":"root","size":"10G"}`},
		{"disk", "image=x.qcow2", `{"image":"` + cwd + `/x.qcow2"}`},
		{"disk", "path=/dev/a=b", `{"path":"/dev/a=b"}`},
		{"disk", "1G,preallocate=true", `{"preallocate":true,"size":"1G"}`},
		{"disk", "1G,preallocate=false", `{"preallocate":false,"size":"1G"}`},
		{"disk", "bogus=1", `{"bogus":"1"}`}, // the agent validates the keys
		{"nic", "user", `{"type":"user"}`},
		{"nic", "bridge=br0,mac=52:54:00:00:00:01", `{"bridge":"br0","mac":"52:54:00:00:00:01"}`},
		{"nic", "user,forward=tcp:127.0.0.1:1:2,forward=udp:127.0.0.1:3:4",
			`{"forward":["tcp:127.0.0.1:1:2","udp:127.0.0.1:3:4"],"type":"user"}`},
		{"disk", "", "size has no value"},
		{"disk", ",", "size has no value"},
		{"disk", "size=", "size has no value"},
		{"disk", "=1G", "no key before"},
		{"disk", "image=https://example.org/x.qcow2", `{"image":"https://example.org/x.qcow2"}`},
		{"disk", "path=https://example.org/x.qcow2", "download https://example.org/x.qcow2 first"},
		{"disk", "image=ftp://example.org/x.qcow2", "download ftp://example.org/x.qcow2 first"},
		{"disk", "1G,2G", "not key=value"},
		{"disk", "1G,size=2G", "given twice"},
		{"disk", "1G,", "not key=value"},
		{"disk", "1G,preallocate=maybe", "true or false"},
		{"nic", "user,forward=", "no value"},
	} {
		item, err := parseDeviceOptions(test.flag, test.text)
		if err != nil {
			if api.AsError(err).Code != api.Usage || !strings.Contains(err.Error(), test.want) {
				t.Errorf("--%s %s: %v", test.flag, test.text, err)
			}
			continue
		}
		if got, _ := json.Marshal(item); string(got) != test.want {
			t.Errorf("--%s %s: %s, want %s", test.flag, test.text, got, test.want)
		}
	}
}

func TestExitCodes(t *testing.T) {
	for want, err := range map[int]error{
		0: nil,
		1: errors.New("plain"),
		2: fmt.Errorf("wrapped: %w", &vm.SpecError{Problems: []string{"x"}}),
		3: api.Errorf(api.NotFound, "x"),
		4: fmt.Errorf("wrapped: %w", api.Errorf(api.Conflict, "x")),
		5: errors.Join(api.Errorf(api.Unreachable, "x"), errors.New("y")),
		6: api.Errorf(api.Unsafe, "x"),
	} {
		var stderr bytes.Buffer
		if code := reportError(err, &stderr); code != want {
			t.Errorf("%v: exit code %d, want %d", err, code, want)
		}
		if (err == nil) != (stderr.Len() == 0) {
			t.Errorf("%v: says %q", err, &stderr)
		}
	}
	var stderr bytes.Buffer
	for _, err := range []error{api.Errorf("refused", "x"), api.Errorf("", ""), &api.Error{}} {
		if code := reportError(err, &stderr); code != 1 {
			t.Errorf("an unknown error class: exit code %d", code)
		}
	}
	if strings.Count(stderr.String(), "vmctl: ") != 3 {
		t.Errorf("want one message per failure, got %q", &stderr)
	}
}

// TestHelp compares each command's help with its golden file, and checks that every command and
// flag is documented.
func TestHelp(t *testing.T) {
	var walk func(path []string, commands []*cli.Command)
	visit := func(path []string, flags []cli.Flag) {
		code, out, stderr := run("", append(path, "--help")...)
		if code != 0 || stderr != "" {
			t.Errorf("%v --help: exit code %d, %s", path, code, stderr)
		}
		golden.Compare(t, strings.Join(append([]string{"help"}, path...), "-")+".golden", strings.Replace(out, version.String(), "dev", 1))
		for _, flag := range flags {
			usage := flag.(cli.DocGenerationFlag).GetUsage()
			if usage == "" || flag.(cli.DocGenerationFlag).TakesValue() && !strings.Contains(usage, "`") {
				t.Errorf("%v --%s is not explained, or its value has no name: %q", path, flag.Names()[0], usage)
			}
		}
		for _, line := range strings.Split(out, "\n") {
			if len(line) > 150 {
				t.Errorf("%v --help has a line of %d characters: %s", path, len(line), line)
			}
		}
	}
	walk = func(path []string, commands []*cli.Command) {
		for _, command := range commands {
			if command.Hidden {
				continue
			}
			if command.Usage == "" {
				t.Errorf("%v %s has no usage", path, command.Name)
			}
			commandPath := append(slices.Clone(path), command.Name)
			visit(commandPath, command.Flags)
			walk(commandPath, command.Subcommands)
		}
	}
	app := newApp(nil, nil, nil)
	visit(nil, app.Flags)
	walk(nil, app.Commands)
}

// TestGuestAgentText checks that "does not answer" is not repeated for an unresponsive guest agent.
func TestGuestAgentText(t *testing.T) {
	for reason, want := range map[string]string{
		"reach the guest agent: the guest agent does not answer": "does not answer",
		"":                                    "not asked yet",
		"reach the guest agent: no such file": "does not answer: reach the guest agent: no such file",
	} {
		if got := guestAgentText(&api.GuestAgent{Reason: reason}); got != want {
			t.Errorf("%q: %q, want %q", reason, got, want)
		}
	}
}

// TestPeerStateText checks that only a guest that runs on the peer is reported as continuing there.
func TestPeerStateText(t *testing.T) {
	for state, want := range map[string]string{
		"": "continues on the peer", api.MovedStarting: "is starting on the peer", api.MovedStopped: "is stopped and belongs to the peer",
	} {
		if got := peerStateText(state); got != want {
			t.Errorf("%q: %s", state, got)
		}
	}
}

// TestAlarmNamesItsGuest checks that each alarm names its guest, so that the same alarm for two
// guests gives two distinct lines.
func TestAlarmNamesItsGuest(t *testing.T) {
	for text, want := range map[string]string{
		"its replica is not complete": "web: its replica is not complete",
		"web is not protected":        "web is not protected",
		"web2 is not protected":       "web: web2 is not protected",
		"replicate web: no room":      "replicate web: no room",
	} {
		if got := alarmText(api.Alarm{VM: "web", Text: text}); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
	if got := alarmText(api.Alarm{Text: "the disk is full"}); got != "the disk is full" {
		t.Error(got)
	}
}

// TestSpecInUTF16 checks that `vm show` output is still a valid spec after a Windows shell has
// saved it as UTF-16 with CRLF.
func TestSpecInUTF16(t *testing.T) {
	file := filepath.Join(t.TempDir(), "web.yaml")
	saved := []byte{0xff, 0xfe}
	for _, b := range []byte("name    web\r\nstate   running\r\n\r\nname: web\r\ncpus: 2\r\n") {
		saved = append(saved, b, 0)
	}
	if err := os.WriteFile(file, saved, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, from := range []string{file, "-"} {
		data, err := readFileOrStdin(bytes.NewReader(saved), from)
		if spec := string(extractSpec(data)); err != nil || spec != "name: web\ncpus: 2\n" {
			t.Errorf("%s: %q, %v", from, spec, err)
		}
	}
}
