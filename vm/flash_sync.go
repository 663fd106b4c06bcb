package vm

import (
	"errors"
	"fmt"
	"os"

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
	if !r.Options.SyncsFlash {
		return nil
	}
	return &flash.Config{Socket: r.Layout.flashSyncerSocket(), Image: r.Layout.flashImageLink()}
}

// prepareFlash links the image that a new QEMU will use.
func prepareFlash(r StartRequest) error {
	d, hasFlash := r.Spec.FirmwareDisk()
	if !hasFlash {
		return nil
	}
	return r.Layout.LinkFlashImage(r.Layout.DiskFile(d, r.Options.UseReplicaDisks).Path)
}

// LinkFlashImage names the image that the guard syncs from now on.
func (l Layout) LinkFlashImage(path string) error {
	next := l.flashImageLink() + ".next"
	err := errors.Join(removeFile(next), os.Symlink(path, next))
	if err == nil {
		err = os.Rename(next, l.flashImageLink())
	}
	if err != nil {
		return fmt.Errorf("link the file of the UEFI variables: %w", err)
	}
	return nil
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
