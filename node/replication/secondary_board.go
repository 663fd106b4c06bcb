package replication

import (
	"fmt"
	"os"
	"path/filepath"

	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// createMissingBoardDisks gives a promoted guest the firmware and TPM that its owner added after the replica was last opened. The
// replica's disks are older than those, so nothing on them depends on their content. It can be repeated.
func (s *Secondary) createMissingBoardDisks() error {
	spec := s.guest.Spec()
	replicated := s.guest.State().LocalState().Disks
	for _, d := range spec.LocalDisks() {
		path := s.guest.DiskFile(d).Path
		if !d.IsFirmwareOrTPM() || hasDisk(replicated, d.Name) || !disk.IsMissing(path) {
			continue
		}

		err := createBoardDisk(path, d, spec.HasSecureBoot())
		if err != nil {
			return fmt.Errorf("create disk %s of %s, which its replica lacks: %w", d.Name, spec.Name, err)
		}
		s.warn("disks-set-back", fmt.Sprintf("%s gets a new %s disk, because its replica is older than the one that its former owner added", spec.Name, d.Name))
	}
	return nil
}

func createBoardDisk(path string, d specs.Disk, secureBoot bool) (err error) {
	content := make([]byte, specs.TPMDiskSize)
	if d.Bus == specs.BusFirmware {
		content, err = vm.ChangedFlash(nil, secureBoot)
		if err != nil {
			return err
		}
	}

	err = os.MkdirAll(filepath.Dir(path), 0o700)
	if err != nil {
		return err
	}

	err = vm.WriteBoardDisk(path+".new", content)
	if err != nil {
		return err
	}
	return disk.DurableReplace(path+".new", path)
}
