package vm

import (
	"context"
)

// ErrVideoMemoryUnmapped means that the guest's video memory cannot be located at the moment.
var ErrVideoMemoryUnmapped = ErrVRAMUnmapped

// screenCopier copies the guest's video memory into the memory file.
type screenCopier struct{ mirror *VRAMMirror } // nil until first used

// RefreshVRAMCopy updates the copy of the video memory that follows the guest's RAM in the memory
// file at ramPath. It calls onPageChanged with the file offset of each changed page. The guest must
// have a display and be paused, and calls must not overlap.
func (m *Machine) RefreshVRAMCopy(ctx context.Context, ramPath string, onPageChanged func(offset int64)) (err error) {
	if m.screen.mirror == nil {
		m.screen.mirror, err = OpenVRAMMirror(ctx, m.monitor, m.guard.QEMUPID(), videoDevice, ramPath, int64(m.Spec().RAMSize()), int64(m.Spec().VideoMemory()))
		if err != nil {
			return err
		}
	}
	return m.screen.mirror.Refresh(onPageChanged)
}

func (s *screenCopier) close() error {
	if s.mirror == nil {
		return nil
	}
	return s.mirror.Close()
}
