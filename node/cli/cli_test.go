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
	"vmctl/vm/specs"
)

// run calls Main as a shell would, and returns the exit code and the output.
func run(stdin string, args ...string) (code int, stdout, stderr string) {
	var out, errOut bytes.Buffer
	code = Main(append([]string{"vmctl"}, args...), strings.NewReader(stdin), &out, &errOut)
	return code, out.String(), errOut.String()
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
		2: fmt.Errorf("wrapped: %w", &specs.SpecError{Problems: specs.Problems{{Text: "x"}}}),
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
			if len(line) > 120 {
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
	for want, agent := range map[string]api.GuestAgent{
		"does not answer":               {Reason: "no reply", TimedOut: true},
		"not asked yet":                 {},
		"does not answer: no such file": {Reason: "no such file"},
	} {
		if got := guestAgentText(&agent); got != want {
			t.Errorf("%+v: %q, want %q", agent, got, want)
		}
	}
}

// TestAlarmNamesItsGuest checks that each alarm names its guest, so that the same alarm for two
// guests gives two distinct lines.
func TestAlarmNamesItsGuest(t *testing.T) {
	for guest, want := range map[string]string{"disk": "disk-full disk", "": "disk-full"} {
		alarm := api.SiteAlarm{Kind: "disk-full", VM: guest, Text: "the disk is full"}
		got := findingsOf(api.Status{Alarms: []api.SiteAlarm{alarm}})[0]
		if got.subject != want || got.text != alarm.Text {
			t.Errorf("got %+v, want the subject %q", got, want)
		}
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
