package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
)

// The elements of the command lines in this file are separated by "|", because they contain spaces.

func TestTypedValuesAreSentCanonically(t *testing.T) {
	for typed, canonical := range map[string]string{
		"vm|set|web\r|--after|db, dns":                      "vm|set|web|--after|db|--after|dns",
		"vm|set|web|--anti-affinity|db|--anti-affinity=dns": "vm|set|web|--anti-affinity|db,dns",
		"vm|set|web|--dns=10.0.0.1,10.0.0.2\n":              "vm|set|web|--dns|10.0.0.1|--dns|10.0.0.2",
		"vm|set|web|--ip|10.0.0.5/24, fd00::5/64":           "vm|set|web|--ip|10.0.0.5/24,fd00::5/64",
		"vm|set|web|--memory|64Mi|--io-write|50M/s":         "vm|set|web|--memory|64MiB|--io-write|50MiB",
		"vm|set|web|--net-rate|8 Mbit/s|--home| a ":         "vm|set|web|--net-rate|1000000|--home|a",
		"vm|set|web|--nic|bridge=br0, tag=20":               "vm|set|web|--nic|bridge=br0,vlan=20",
		"vm|set|web|--nic|mac=00-15-5D-01-02-03":            "vm|set|web|--nic|mac=00:15:5d:01:02:03",
		"vm|create|web|--device|a,required,b|--disk|1Gi":    "vm|create|web|--device|a,required|--device|b|--disk|1GiB",
		"snapshot|create|web|--expire|2w":                   "snapshot|create|web|--expire|14d",
		"import|/a.ova|--map|VM Network=br0, DMZ=br1":       "import|/a.ova|--map|VM Network=br0|--map|DMZ=br1",
		"cluster|join| a:1|--token|abc\r\n def":             "cluster|join|a:1|--token|abcdef",
		"device|add|p|--on|a=usb:1:2,serial=7, b=none":      "device|add|p|--on|a=usb:1:2,serial=7|--on|b=none",
	} {
		var requests []string
		for _, line := range []string{typed, canonical} {
			agent := startFakeAgent(t, exampleVM)
			if _, _, stderr := run("", strings.Split(line, "|")...); len(agent.calls) == 0 {
				t.Errorf("%q: %s", line, stderr)
			}
			requests = append(requests, strings.Join(agent.calls, "\n")+agent.body)
		}
		if requests[0] != requests[1] {
			t.Errorf("%q sends\n%s\ninstead of\n%s", typed, requests[0], requests[1])
		}
	}
}

func TestFreeTextsStayAsTyped(t *testing.T) {
	for _, line := range []string{
		"vm|set|--password| a,b |web", "vm|set|--description| a \n|web", "vm|set|--label|dn=cn=a,ou=b|web", "vm|set|--after| |web",
		"vm|create|--cdrom|a,b.iso|web", "import|--map|a,b=br0|x", "vm|ssh|web|echo| a ",
		"device|add|--on|a=usb:04b8:0202,serial=0:1,b|--on|b=usb:04b8:0202,port=1-2|printer",
	} {
		got, err := reorderArgs(newApp(nil, nil, nil), strings.Split("vmctl|"+line, "|"))
		if err != nil || strings.Join(got[1:], "|") != line {
			t.Errorf("%q: got %q, %v", line, got, err)
		}
	}
}

func TestAnswersToTypedValues(t *testing.T) {
	window := api.Time{Time: time.Date(2027, 1, 31, 22, 0, 0, 0, time.Local)}
	for _, test := range []struct {
		line   string
		answer any
		want   string
	}{
		{"dr|enable|web|--rate|2Mb", nil, "2Mbit for bits, or 2M for bytes"},
		{"vm|set|web|--nic|brigde=br0", nil, `unknown option "brigde"; did you mean "bridge"?`},
		{"vm|set|web|--label|role=till,floor=1", exampleVM, "warning: this sets one label"},
		{"events|--since|2020-01-31 14:30", api.Event{Kind: "guest-created"}, "guest-created"},
		{"events|--since|tomorrow", nil, "in the future"},
		{"events|--vm|wbe|--follow", []api.VM{exampleVM}, "did you mean web?"},
		{"snapshot|create|web|--expire|yesterday", nil, "in the past"},
		{"upgrade|start|--to|9.0.0|--window|22:00..04:00", api.Upgrade{}, "--window-length 6h"},
		{"upgrade|status", api.Upgrade{NextWindows: []api.Time{window}}, "Sun 2027-01-31 22:00"},
		{"vm|ls", []api.VM{{Labels: map[string]string{"a": strings.Repeat("ü", 100)}}}, "a=" + strings.Repeat("ü", 57) + "…"},
		{"vm|ls|--label|a=1, !b", []api.VM{{Name: "till", Labels: map[string]string{"a": "1"}}}, "till"},
	} {
		startFakeAgent(t, test.answer)
		if _, stdout, stderr := run("", strings.Split(test.line, "|")...); !strings.Contains(stdout+stderr, test.want) {
			t.Errorf("%s: got %s%s; want %s", test.line, stdout, stderr, test.want)
		}
	}
}

func TestPackageNamesItsVersion(t *testing.T) {
	for _, name := range []string{"vmctl_0.5.0~rc1_amd64.deb", "vmctl-0.5.0~rc1-1.x86_64.rpm"} {
		path := filepath.Join(t.TempDir(), name)
		if err := os.WriteFile(path, []byte("unreadable here"), 0o600); err != nil {
			t.Fatal(err)
		}
		agent := startFakeAgent(t, api.Upgrade{})
		if code, _, stderr := run("", "upgrade", "start", "--package", path); code != 0 || !strings.Contains(agent.body, `"0.5.0-rc1"`) {
			t.Errorf("%s: %s; sent %s", name, stderr, agent.body)
		}
	}
}
