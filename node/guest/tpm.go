package guest

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// tpmSaveInterval is how often the TPM state is saved, and thus how much of it a power failure can
// lose.
const tpmSaveInterval = 100 * time.Millisecond

// persistTPM periodically saves the guest's TPM state to its TPM disk, until ctx is done.
func persistTPM(ctx context.Context, g *Guest, m *state.Machine) {
	disks := m.Spec().Disks
	i := slices.IndexFunc(disks, func(d vm.Disk) bool { return d.Bus == vm.BusTPM })
	if i < 0 {
		return
	}
	read := func() ([]byte, error) {
		if err := g.host.Runner.CheckDiskBackingFilesAllowed(g.Guest, disks[i]); err != nil {
			return nil, err
		}
		file := g.DiskFile(disks[i])
		return disk.QEMUImg{Path: g.host.Runner.Host.QEMUImg}.ReadContents(ctx, file.Path, file.Format, g.Layout.Runtime)
	}
	failed := false
	task.Every(ctx, tpmSaveInterval, func() {
		err := vm.FirmwareTPMAndCDROMs{Machine: m.Machine}.SaveTPMState(ctx, read)
		if err != nil && !failed && !m.IsCausedByQEMUExit(ctx, err) && ctx.Err() == nil {
			g.host.Journal.Record(events.Warning, "tpm-not-stored", g.Name(),
				fmt.Sprintf("%s would boot on another host with an older state of its TPM; this is tried again: %s", g.Name(), events.JoinLines(err.Error())))
		}
		failed = err != nil
	})
}
