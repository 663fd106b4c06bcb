package host

import (
	"errors"
	"slices"
	"testing"
)

func TestVersionsWithSafeSATATrim(t *testing.T) {
	for version, want := range map[string]bool{"7.2.22": false, "10.0.9": false, "10.0.13": true, "10.1.0": false, "11.0.0": false, "11.1.0": true, "": false} {
		if hasSafeSATATrim("QEMU emulator version "+version+" (Debian)\n") != want {
			t.Errorf("%q: want %v", version, want)
		}
	}
}

func TestDeprecatedMachines(t *testing.T) {
	got := parseDeprecatedMachines("pc-q35-8.0 Standard PC\npc-q35-7.2 Standard PC (deprecated)\npc-i440fx-7.2 Standard PC (deprecated)\n")
	if !slices.Equal(got, []string{"pc-q35-7.2"}) {
		t.Error(got)
	}
}

func TestGuestDoesNotResumeOnAMoreVulnerableCPU(t *testing.T) {
	immune := CPUID{ArchCapabilities: []string{"mds-no"}}
	if err := CheckCPUCompatibility(immune, CPUID{}); !errors.Is(err, ErrIncompatibleCPU) {
		t.Errorf("to the vulnerable CPU: %v", err)
	}
	if err := CheckCPUCompatibility(CPUID{}, immune); err != nil {
		t.Errorf("to the immune CPU: %v", err)
	}
}

func TestLacksFlushFilter(t *testing.T) {
	const all = " blkdebug blklogwrites null-co qcow2 quorum raw replication\n"
	for formats, want := range map[string]bool{
		"":                         false,
		"Supported formats:" + all: false,
		"Supported formats: blkdebug null-co qcow2 raw\nSupported formats (read-only):" + all: true,
	} {
		if got := lacksFlushFilter(formats); got != want {
			t.Errorf("%q: got %t", formats, got)
		}
	}
}
