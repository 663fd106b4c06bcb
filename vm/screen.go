package vm

import (
	"context"
)

// ErrScreenHidden: the memory of the guest's screen cannot be found at present.
var ErrScreenHidden = ErrHidden

// screen brings the memory of the guest's screen into the memory file.
type screen struct{ mirror *VideoMirror } // nil before the first time

// RefreshScreen makes the copy of the screen's memory, behind the guest's RAM in its
// memory file ram, what that is. The guest must have a screen and stand still, and
// nobody else refresh it. written hears the file offset of every page that has changed.
func (m *Machine) RefreshScreen(ctx context.Context, ram string, written func(offset int64)) (err error) {
	if m.screen.mirror == nil {
		m.screen.mirror, err = VideoOpen(ctx, m.monitor, m.guard.PID(), videoDevice, ram, int64(m.Spec().RAM()), int64(m.Spec().VideoMemory()))
		if err != nil {
			return err
		}
	}
	return m.screen.mirror.Refresh(written)
}

func (s *screen) close() error {
	if s.mirror == nil {
		return nil
	}
	return s.mirror.Close()
}
