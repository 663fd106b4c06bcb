//go:build long

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"vmctl/packaging/lab"
	packages "vmctl/packaging/package"
)

// These are not subtests, because the lab pool serves nobody until every top-level test has resumed.
func TestARM64Witness(t *testing.T) { testARMWitness(t, "arm64", "qemu-aarch64-static") }
func TestARMHFWitness(t *testing.T) { testARMWitness(t, "armhf", "qemu-arm-static -cpu arm1176") }

// testARMWitness fails a guest over on the vote of an ARM package's witness, under QEMU's user-mode emulation.
func testARMWitness(t *testing.T, architecture, emulator string) {
	root, _ := filepath.Abs("../..")
	dir := t.TempDir()
	built, err := packages.BuildWitness(t.Context(), packages.BuildOptions{ModuleRoot: root, Version: "0.2.0", OutputDir: dir}, architecture)
	if err != nil {
		t.Fatal(err)
	}
	fields, err := exec.Command("sh", "-ec", `dpkg-deb -x "$0" "$1"; dpkg-deb -f "$0" Architecture Depends`, built.Deb, dir).CombinedOutput()
	if err != nil || string(fields) != "Architecture: "+architecture+"\n" {
		t.Fatalf("%v: %s", err, fields)
	}
	b := disposableTestbed(t, &labKind{flags: []string{"--protection", "resume"}, prepare: func(l *lab.Lab) error {
		l.Witness.SetAgentBinary(dir + "/emulated")
		return os.WriteFile(dir+"/emulated", fmt.Appendf(nil, "#!/bin/sh\nexec %s %s/usr/bin/vmctl \"$@\"\n", emulator, dir), 0o755)
	}})
	b.must(b.Witness.PowerCut(t.Context())) // the witness must read its own votes back
	b.waitForAlarm(b.B, "witness-lost", true)
	b.must(b.Witness.PowerOn(t.Context()))
	b.waitForAlarm(b.B, "witness-lost", false)
	b.waitSynced(b.A)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.expectResumed(b.B, cut)
}
