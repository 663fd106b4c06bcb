package vm

import "vmctl/vm/disk"

// MoveStateTo takes swtpm's persistent state out of the directory.
func (d TPMDir) MoveStateTo(path string) error {
	return disk.DurableRenameNoReplace(d.statePath(), path)
}
