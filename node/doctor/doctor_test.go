package doctor

import (
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/store/needtest"
	"vmctl/vm/specs"
	"vmctl/vm/watchdog"
)

// validateFindings returns the findings by subject. It fails the test for a finding that is
// incomplete, duplicated, longer than one line, or a problem without advice.
func validateFindings(t *testing.T, findings []Finding) map[string]Finding {
	t.Helper()
	by := map[string]Finding{}
	for _, f := range findings {
		if _, twice := by[f.Subject]; twice || f.Subject == "" || f.Found == "" {
			t.Errorf("%+v is incomplete or a duplicate", f)
		}
		if f.Grade != GradeOK && f.Grade != GradeWarning && f.Grade != GradeFailure {
			t.Errorf("%+v has no grade", f)
		}
		if f.Grade != GradeOK && f.Advice == "" {
			t.Errorf("%+v has no advice", f)
		}
		if strings.Contains(f.Found+f.Advice, "\n") {
			t.Errorf("%+v spans several lines", f)
		}
		by[f.Subject] = f
	}
	return by
}

func TestExamine(t *testing.T) {
	needtest.QEMU(t)
	if _, err := exec.LookPath("qemu-system-x86_64"); err != nil {
		t.Fatal("needs QEMU:", err)
	}
	by := validateFindings(t, ExamineHost(t.Context()))
	if f := by["QEMU"]; f.Grade != GradeOK || !strings.Contains(f.Found, "qemu-system-x86_64") {
		t.Errorf("%+v", f)
	}
	if f := by["guest hardware"]; f.Grade != GradeOK || !strings.Contains(f.Found, specs.DefaultMachine) {
		t.Errorf("%+v", f)
	}
	for _, subject := range []string{"KVM", "memory", "/dev/shm", "clock"} {
		if by[subject].Subject == "" {
			t.Errorf("no finding for %s", subject)
		}
	}
	if f := by["clock"]; f.Grade != GradeOK {
		t.Errorf("%+v", f)
	}
}

// A firewall that filters bridged traffic, as Docker's does, is reported.
func TestBridges(t *testing.T) {
	for _, test := range []struct {
		ipv4, ipv6 string // sysctl values; empty if the sysctl is absent
		want       Grade
	}{{"", "", GradeOK}, {"0", "0", GradeOK}, {"1", "1", GradeWarning}, {"0", "1", GradeWarning}} {
		dir := t.TempDir()
		for name, value := range map[string]string{"bridge-nf-call-iptables": test.ipv4, "bridge-nf-call-ip6tables": test.ipv6} {
			if value == "" {
				continue
			}
			if err := os.WriteFile(filepath.Join(dir, name), []byte(value+"\n"), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if f := validateFindings(t, []Finding{checkBridgeFirewall(dir, func() ([]string, error) { return nil, nil })})["bridges"]; f.Grade != test.want {
			t.Errorf("%+v: %+v", test, f)
		}
	}
	f := validateFindings(t, []Finding{checkBridgeFirewall("", func() ([]string, error) { return []string{"br0"}, nil })})["bridges"]
	if f.Grade != GradeFailure || !strings.Contains(f.Found, "br0") || !strings.Contains(f.Advice, "-i br0 -o br0 -j ACCEPT") {
		t.Errorf("a bridge blocked by the firewall: %+v", f)
	}
}

// A bridge that forwards only after 30 seconds, as netplan and NetworkManager create them, is
// reported.
func TestSpanningTree(t *testing.T) {
	for _, test := range []struct {
		state, delay string
		want         Grade
	}{{"0", "1500", GradeOK}, {"1", "1500", GradeWarning}, {"2", "1500", GradeWarning}, {"1", "200", GradeOK}} {
		dir := t.TempDir()
		if err := os.MkdirAll(dir+"/br0/bridge", 0o700); err != nil {
			t.Fatal(err)
		}
		for name, value := range map[string]string{"stp_state": test.state, "forward_delay": test.delay} {
			if err := os.WriteFile(dir+"/br0/bridge/"+name, []byte(value+"\n"), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		f := validateFindings(t, []Finding{checkSpanningTree(dir)})["spanning tree"]
		if f.Grade != test.want || f.Grade == GradeWarning && !strings.Contains(f.Found, "br0 have no network for 30s") {
			t.Errorf("%+v: %+v", test, f)
		}
	}
}

func TestBridgePorts(t *testing.T) {
	dir := t.TempDir()
	for _, step := range []struct {
		add, found string
		want       Grade
	}{{"eno1", "no bridge", GradeOK}, {"br0/brif", "br0 has 0", GradeWarning}, {"br1/brif/eno1", "br0 has 0, br1 has 1", GradeOK}} {
		if err := os.MkdirAll(dir+"/"+step.add, 0o700); err != nil {
			t.Fatal(err)
		}
		if f := validateFindings(t, []Finding{checkBridgePorts(dir)})["bridge ports"]; f.Grade != step.want || !strings.Contains(f.Found, step.found) {
			t.Errorf("with %s: %+v", step.add, f)
		}
	}
}

func TestMissingQEMU(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	f := validateFindings(t, ExamineHost(t.Context()))["QEMU"]
	if f.Grade != GradeFailure || !strings.Contains(f.Found, "qemu-img") || !strings.Contains(f.Advice, "apt install") {
		t.Errorf("%+v", f)
	}
}

// A QEMU that lists RHEL's machine types and devices but fails to start is reported.
func TestQEMUWithOtherHardware(t *testing.T) {
	needtest.QEMU(t)
	dir := t.TempDir()
	program := `#!/bin/sh
case "$1 $2" in
"-machine help") echo "pc-q35-rhel9.4.0     RHEL-9.4.0 PC (Q35 + ICH9, 2009)";;
"-device help") for d in virtio-blk-pci virtio-net-pci virtio-rng-pci virtio-serial-pci VGA; do echo "name \"$d\", bus PCI"; done;;
"-cpu help") echo "  qemu64";;
*) echo "qemu-kvm: no $(echo " $*" | grep -o 'pc-q35[^,]*') today" >&2; exit 1;;
esac
`
	if err := os.WriteFile(dir+"/qemu-system-x86_64", []byte(program), 0o755); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	f := checkGuestHardware(t.Context(), specs.AccelTCG, nil)[0]
	validateFindings(t, []Finding{f})
	if f.Grade != GradeFailure || !strings.Contains(f.Found, "no pc-q35-rhel9.4.0 today") {
		t.Errorf("%+v", f)
	}
}

func TestWatchdog(t *testing.T) {
	none, null := checkWatchdog(t.TempDir()+"/none"), checkWatchdog("/dev/null")
	validateFindings(t, []Finding{none})
	if none.Grade != GradeWarning || !strings.Contains(none.Advice, "vmctl.yaml") {
		t.Errorf("%+v", none)
	}
	if null.Grade == GradeFailure || !strings.Contains(null.Found, "/dev/null") {
		t.Errorf("%+v", null)
	}
}

func TestJSON(t *testing.T) {
	got, err := json.Marshal(Finding{GradeFailure, "s", "f", "a"})
	if err != nil || string(got) != `{"grade":"BAD","subject":"s","found":"f","advice":"a"}` {
		t.Errorf("%s, %v", got, err)
	}
}

func TestSwtpmProfile(t *testing.T) {
	packaged, err := os.ReadFile("../../packaging/package/files/swtpm.apparmor")
	if err != nil {
		t.Fatal(err)
	}
	const enforced, include = "man (enforce)\nswtpm (enforce)\n", `include if exists "` + swtpmRules + `"`
	for name, c := range map[string]struct {
		profiles, site, rules string
		want                  Grade
	}{
		"no AppArmor":          {"", "", "", GradeOK},
		"complain mode":        {"swtpm (complain)\n", "", "", GradeOK},
		"no rules":             {enforced, "", string(packaged), GradeWarning},
		"included":             {enforced, include, string(packaged), GradeOK},
		"commented out":        {enforced, "# " + include, string(packaged), GradeWarning},
		"included but missing": {enforced, include, "", GradeWarning},
		"copied":               {enforced, string(packaged), "", GradeOK},
	} {
		root := t.TempDir()
		for path, text := range map[string]string{"/sys/kernel/security/apparmor/profiles": c.profiles, swtpmSiteRules: c.site, swtpmRules: c.rules} {
			if err := errors.Join(os.MkdirAll(filepath.Dir(root+path), 0o755), os.WriteFile(root+path, []byte(text), 0o644)); err != nil {
				t.Fatal(err)
			}
		}
		if got := checkSwtpmProfile(root); got.Grade != c.want {
			t.Errorf("%s: %+v", name, got)
		}
	}
}

func TestIntelWatchdogNeedsLongerLease(t *testing.T) {
	f := watchdogFinding("/dev/watchdog", watchdog.DeviceInfo{Identity: watchdog.IntelTCO, MinTimeout: 3 * time.Second})
	if f.Grade != GradeWarning || !strings.Contains(f.Found, "leases of at least 3.5s") || !strings.Contains(f.Advice, "ha timing 3.5s") {
		t.Errorf("%+v", f)
	}
}

func TestMACFilterCannotBeLoaded(t *testing.T) {
	if f := checkMACFilter(syscall.EPERM); f.Grade != GradeWarning || !strings.Contains(f.Advice, "filter: off") {
		t.Errorf("%+v", f)
	}
}
