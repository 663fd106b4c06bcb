package state

import (
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/guard"
)

// openLedger loads the ledger of the guest's disks from the guest's state directory. local must be
// the local state as it was stored when this agent started.
func (g *Guest) openLedger(local records.LocalState) *ledger.Ledger {
	return ledger.Open(ledger.Options{
		Dir: g.Layout.State, ActivityLogFileName: filepath.Base(g.Layout.ActivityLogPath()), Guest: g.ID, Log: g.Log,
		BootID: vm.HostBootID(), BootTime: time.Now().Add(-time.Duration(guard.BoottimeNS())), GuestRanSinceReplica: local.Epoch != 0, ImagePath: g.diskPath, ReferencedFiles: g.referencedFiles,
	})
}

// diskPath returns the image path of the named disk, which may not be in this node's spec yet.
func (g *Guest) diskPath(name string) string {
	for _, d := range g.Spec().LocalDisks() {
		if d.Name == name {
			return g.DiskFile(d).Path
		}
	}
	return g.DiskFile(vm.Disk{Name: name}).Path
}

// referencedFiles returns the external data files and backing files of a disk's image. Only an
// image that the user supplied (path=) can have any.
func (g *Guest) referencedFiles(name string) (data, backing []string) {
	for _, d := range g.Spec().Disks {
		if file := g.DiskFile(d); d.Name == name && file.Path == d.Path {
			needs, _ := disk.ResolveReferencedFiles(file.Path, file.Format, nil) // on error the guest would not start anyway
			return needs.Writable, needs.ReadOnly
		}
	}
	return nil, nil
}

// DiskFileChangeToken returns a string that changes whenever the disk's image, data file or backing
// file changes. It returns "" if changes of one of these files cannot be detected.
func (g *Guest) DiskFileChangeToken(d vm.Disk) string {
	if d.IsShared() { // this host may have cached the attributes
		return ""
	}
	data, backing := g.referencedFiles(d.Name)
	var stamps []string
	for _, path := range slices.Concat([]string{g.DiskFile(d).Path}, data, backing) {
		stamps = append(stamps, disk.InodeChangeStamp(path))
	}
	if slices.Contains(stamps, "") {
		return ""
	}
	return strings.Join(stamps, " ")
}
