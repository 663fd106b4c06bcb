package checkpoint

import "context"

// ImageDiscarder frees the space of the guest's discards, which QEMU drops while a disk is mirrored.
type ImageDiscarder interface {
	// Open makes Discard take effect, and Close ends that.
	Open(ctx context.Context) error
	Close()
	// Discard frees the allocated parts of a range, and passes each to before first.
	Discard(diskIndex int, off, length int64, before func(off, length int64) error) error
}

// discard frees a range of a disk. Like a write, each change must be in the activity log before it is made.
func (p *Protector) discard(disk int, off, length int64, before func(off, length int64) error) error {
	return p.config.Discarder.Discard(disk, off, length, func(off, length int64) error {
		if p.activity != nil {
			if err := (intentDevice{p.activity, disk}).Discard(off, length, false); err != nil {
				return err
			}
		}
		return before(off, length)
	})
}

// openDiscarder lets the guest's discards take effect. The guest is protected all the same if that fails.
func (p *Protector) openDiscarder(ctx context.Context) {
	if p.config.Discarder == nil {
		return
	}
	if err := p.config.Discarder.Open(ctx); err != nil {
		p.log.Warn("the guest's discards free no space", "error", err)
	}
}
