package checkpoint

import (
	"context"
	"errors"

	"vmctl/snapshot/ledger"
	"vmctl/snapshot/nbd"
	"vmctl/vm"
)

// ReadBitmaps returns what QEMU's dirty bitmaps have. A disk without a bitmap has no entry.
// See blocks.Tracking.ReadBitmaps for the label.
func ReadBitmaps(ctx context.Context, t *vm.Tracking, label string) (ledger.Maps, error) {
	written := ledger.Maps{}
	err := t.ReadBitmaps(ctx, label, func(disk, export string) (err error) {
		if written[disk] = (ledger.Set{}); export == "" {
			return nil
		}
		client, err := nbd.DialBitmap(ctx, t.Export, export, export)
		if err != nil {
			return err
		}
		defer client.Close()
		defer context.AfterFunc(ctx, func() { client.Close() })()
		for at := int64(0); at < client.Size(); {
			extents, err := client.Extents(at, min(1<<30, client.Size()-at))
			if err != nil {
				return err
			}
			for _, e := range extents {
				if !e.Zero {
					written.Add(disk, at, e.Length)
				}
				at += e.Length
			}
		}
		return nil
	})
	return written, err
}

// AbsorbBitmaps moves QEMU's dirty bitmaps into the ledger, for a guest without mirrors.
// Writes that race with it stay in the new bitmap.
func AbsorbBitmaps(ctx context.Context, t *vm.Tracking, book *ledger.Ledger) error {
	if len(t.Disks) == 0 {
		return nil
	}
	var disks []string
	for _, d := range t.Disks {
		disks = append(disks, d.Name)
	}
	// A new bitmap would make a disk that has none look tracked, so the ledger learns that first.
	absorb := func() error {
		written, err := ReadBitmaps(ctx, t, "absorb")
		if err != nil {
			return err
		}
		book.Absorb(disks, written, false)
		return book.Save()
	}
	if err := absorb(); err != nil {
		return err
	}
	bitmap, err := t.Rotate(ctx)
	if err == nil {
		err = absorb()
	}
	if err != nil {
		return err
	}
	return t.DropBitmaps(ctx, bitmap)
}

// unmirror is called before the mirrors are taken down.
func (p *Protector) unmirror(why string) error {
	if p.activity == nil {
		return p.replicator.Recheck()
	}
	p.activity.halt()
	return errors.Join(p.replicator.Unmirror(), p.activity.drop(why))
}

// remirror is called when the mirrors run. kept says that they are those of an earlier agent.
func (p *Protector) remirror(ctx context.Context, kept bool) error {
	if p.activity == nil {
		return nil
	}
	written, err := ReadBitmaps(ctx, p.activity.Tracking, "resync")
	if err != nil {
		return err
	}
	if kept {
		p.replicator.KeepMirrors(written)
	} else if err := p.replicator.Remirror(written); err != nil {
		return err
	}
	if p.activity.untracked = len(written) < len(p.config.Disks); p.activity.untracked { // stored before the disk gets a bitmap and looks tracked
		if err := p.activity.Ledger.Save(); err != nil {
			return err
		}
	}
	p.activity.start()
	return nil
}

// ShareChanges has the replica track the ledger's newest snapshots soon.
func (p *Protector) ShareChanges() {
	if p.replicator != nil {
		p.replicator.Renew()
	}
}
