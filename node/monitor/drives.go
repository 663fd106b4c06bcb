package monitor

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/drives"
	"vmctl/node/pool"
	"vmctl/node/task"
	"vmctl/vm/wait"
)

const (
	alarmDriveFailing = "drive-failing"
	alarmRAIDDegraded = "raid-degraded"

	raidCheckInterval = 10 * time.Second
	// A SMART command stalls some drives for a moment, so it is rare, and stays out of the way of a host's start.
	firstSMARTCheck    = time.Minute
	smartCheckInterval = 30 * time.Minute
)

// replacementAdvice holds for any pool, because SMART does not say which are on a drive.
var replacementAdvice = pool.DrainAdvice("POOL") + " `vmctl pool ls` lists the pools. " + pool.DatabaseAdvice

func (m *Monitor) watchArrays(ctx context.Context) {
	task.Every(ctx, raidCheckInterval, func() {
		problems := drives.DegradedArrays(os.DirFS("/sys/block"))
		m.Alarms.RaiseOrClear(alarmRAIDDegraded, "", len(problems) > 0, strings.Join(problems, "; ")+"; `mdadm --detail` names the drive to replace")
	})
}

func (m *Monitor) watchDrives(ctx context.Context) {
	path := filepath.Join(m.StateDir, "drives.json")
	stored, err := drives.LoadInventory(path)
	if err != nil {
		m.Log.Warn("cannot tell which drives this host had before", "error", err)
	}

	smart := drives.SMART{Run: drives.RunSmartctl, Inventory: stored}
	for pause := firstSMARTCheck; wait.Sleep(ctx, pause); pause = smartCheckInterval {
		problems := smart.FailingDrives(ctx)
		if ctx.Err() != nil {
			return
		}

		m.Alarms.RaiseOrClear(alarmDriveFailing, "", len(problems) > 0, strings.Join(problems, "; ")+". "+replacementAdvice)
		if slices.Equal(smart.Inventory, stored) {
			continue
		}

		err := smart.Inventory.Save(path)
		if err != nil {
			m.Log.Warn("cannot store the list of this host's drives", "error", err)
			continue
		}
		stored = smart.Inventory
	}
}
