package backup

import (
	"bytes"
	"context"
	"os"
	"slices"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func TestInstantRestoreCopiesTheUEFIVariablesFirst(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	spec := agenttest.Spec("office", specs.ProtectNone)
	spec.Firmware = specs.FirmwareUEFI
	spec.Memory = 128 * specs.MiB
	spec.Disks = []specs.Disk{{Name: "firmware", Bus: specs.BusFirmware, Size: specs.MiB}, {Size: specs.MiB}}
	spec = spec.WithDefaults(vm.Host{})
	n := agenttest.New(t)
	n.InstallQEMUImg()

	restorer := restorerWithBackup(n, snapshot.Record{Spec: spec})
	_, err := restorer.RestoreBackup(t.Context(), "office", api.BackupRestoreOptions{Instant: true, Start: true}, ignoreWork)
	n.WantRefusal(err, api.Failed, "the stand-in for QEMU cannot run a guest with disks")

	g := n.Guests.Get(spec.UUID)
	flash, _ := g.Spec().FirmwareDisk()
	content, err := os.ReadFile(g.DiskFile(flash).Path)
	n.Must(err)
	if !bytes.Equal(content, snapshotstest.RandomBytes(1, 1<<20)) {
		t.Error("the flash is not a raw copy of the backup's")
	}

	sources, end := restorer.instant.beginServing(g, *g.State().Record().InstantRestore, nil)
	defer end()
	var streamed []int
	n.Must(streamDisks(t.Context(), g, sources, func(_ context.Context, i int, _ vm.Stream) error {
		streamed = append(streamed, i)
		return nil
	}))
	if !slices.Equal(streamed, []int{1}) {
		t.Errorf("the disks %v are streamed", streamed)
	}
}
