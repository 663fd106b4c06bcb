package replication

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/records"
	"vmctl/node/replication/replica"
	"vmctl/vm/specs"
)

// TestStandbyMismatch checks that a standby is valid only for the hardware and the exact files that
// it was started with.
func TestStandbyMismatch(t *testing.T) {
	spec := specs.Spec{Name: "web", CPUs: 1, Memory: 128 * specs.MiB}
	other := spec
	other.CPUs = 2
	sameHardware := spec // differs only in settings that are not virtual hardware
	sameHardware.Standby, sameHardware.Isolation = new(bool), specs.OnLeaseExpiryKill
	tests := map[string]struct {
		spec   specs.Spec
		ram    string
		change func(disk string) error
		says   string
	}{
		"fits":          {sameHardware, "ram", nil, ""},
		"hardware":      {other, "ram", nil, "hardware"},
		"full image":    {spec, "ram2", nil, "memory image"},
		"disk grown":    {spec, "ram", func(disk string) error { return os.Truncate(disk, 8192) }, "was replaced"},
		"disk gone":     {spec, "ram", os.Remove, "was replaced"},
		"QEMU upgraded": {spec, "ram", func(disk string) error { return os.Rename(disk+".new", filepath.Join(filepath.Dir(disk), "qemu")) }, "was replaced"},
		"disk replaced": {spec, "ram", func(disk string) error { return os.Rename(disk+".new", disk) }, "was replaced"},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			path := func(name string) string { return filepath.Join(dir, name) }
			for _, file := range []string{"ram", "ram2", "disk", "disk.new", "qemu"} {
				if err := os.WriteFile(path(file), make([]byte, 4096), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			s, err := newStandbyQEMU(spec, []string{path("ram"), path("disk"), path("qemu")})
			if err != nil {
				t.Fatal(err)
			}
			if test.change != nil {
				if err := test.change(path("disk")); err != nil {
					t.Fatal(err)
				}
			}
			if got := s.mismatch(test.spec, path(test.ram)); (got == "") != (test.says == "") || !strings.Contains(got, test.says) {
				t.Errorf("%q", got)
			}
		})
	}
}

// TestRunStateAfterResume checks that the user's last pause or resume command overrides the
// checkpoint's run state.
func TestRunStateAfterResume(t *testing.T) {
	t.Parallel()
	yes, no := true, false
	for _, c := range []struct {
		name string
		said *bool
		was  string
		want string
	}{
		{"nothing said", nil, "running", "running"},
		{"an agent that keeps no word", nil, "paused", "paused"},
		{"paused since", &yes, "running", "paused"},
		{"paused before", &yes, "paused", "paused"},
		{"goes on since", &no, "paused", "running"},
		{"goes on before", &no, "running", "running"},
	} {

		if got := runStateAfterResume(records.Guest{Paused: c.said}, replica.Checkpoint{RunState: c.was}); got != c.want {
			t.Errorf("%s: %s, want %s", c.name, got, c.want)
		}
	}
}
