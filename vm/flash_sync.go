package vm

import (
	"fmt"

	"vmctl/vm/flash"
	"vmctl/vm/specs"
)

// flashNode names the filter between the UEFI flash and its disk's top node; see package flash.
const flashNode = "flash"

// syncsFlash reports whether the guard syncs a guest's UEFI variables here. RHEL's QEMU lacks the filter.
func (h Host) syncsFlash(s specs.Spec) bool {
	return s.Firmware == specs.FirmwareUEFI && !h.capabilities().LacksFlushFilter
}

// flashSyncerConfig returns nil for a QEMU without the filter.
func flashSyncerConfig(r StartRequest) *flash.Config {
	d, hasFlash := r.Spec.FirmwareDisk()
	if !hasFlash || !r.Options.SyncsFlash {
		return nil
	}
	return &flash.Config{Socket: r.Layout.flashSyncerSocket(), Image: r.Layout.DiskFile(d, r.Options.UseReplicaDisks).Path}
}

// flashArguments returns the QEMU arguments that make the node top the UEFI flash.
func flashArguments(top string, l Layout, o StartOptions) []string {
	if !o.SyncsFlash {
		return []string{"-machine", "pflash0=" + top}
	}

	log := "log.driver=nbd,log.export=" + flash.LogExport + ",log.server.type=unix,log.server.path=" + escapeOption(l.flashSyncerSocket())
	filter := fmt.Sprintf("driver=blklogwrites,node-name=%s,file=%s,log-super-update-interval=%d,%s", flashNode, top, int64(flash.LogSize), log)
	return []string{"-blockdev", filter, "-machine", "pflash0=" + flashNode}
}
