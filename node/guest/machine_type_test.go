package guest

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/records"
	"vmctl/vm/host"
)

func TestDroppedMachineTypeIsReplaced(t *testing.T) {
	laterQEMU := filepath.Join(t.TempDir(), "qemu")
	if err := os.WriteFile(laterQEMU, []byte("#!/bin/sh\necho pc-q35-14.0 PC\necho pc-q35-8.0 PC\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	g := newTestGuest(t, "a")
	g.host.runner.Host.Capabilities = host.NewQEMUProber(laterQEMU, nil)

	for before, want := range map[string]string{"pc-q35-7.2": "pc-q35-8.0", "pc-q35-14.0": "pc-q35-14.0"} {
		if err := g.UpdateRecord(func(r *records.Guest) { r.Spec.Machine = before }); err != nil {
			t.Fatal(err)
		}
		if err := g.Starter.replaceDroppedMachineType(); err != nil || g.Spec().Machine != want {
			t.Errorf("%s becomes %s: %v", before, g.Spec().Machine, err)
		}
	}
}
