package replication

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/snapshot/wire"
)

// growAnswer bounds what QEMU and the file system take.
const growAnswer = 10 * time.Second

// Grow has a disk of the running guest made larger, and waits for that, not
// for the replica. After an error it may be all the same; agreeOnSizes sees to it.
func (s *Side) Grow(ctx context.Context, m *state.Machine, i int, size int64) error {
	why := fmt.Sprintf("disk %s is made larger; the replica is outdated until its disks are as large", s.guest.Spec().Disks[i].Name)
	return s.between(ctx, m, why, func(ctx context.Context) error { return s.growNow(ctx, m, i, size) })
}

// growNow makes a disk without a mirror larger: first the replica is outdated, then
// the disk is larger, durably, then the spec says so. Whatever is cut off, the
// replica does not count, and agreeOnSizes goes on from what is there.
func (s *Side) growNow(ctx context.Context, m *state.Machine, i int, size int64) error {
	ctx, cancel := context.WithTimeout(ctx, growAnswer)
	defer cancel()
	if err := s.detach(ctx); err != nil {
		return err
	}
	if err := m.GrowDisk(ctx, i, s.guest.Disk(s.guest.Spec().Disks[i]), size); err != nil {
		return err
	}
	return s.KeepSize(i, size)
}

// KeepSize has the spec say how large a disk is.
func (s *Side) KeepSize(i int, size int64) error {
	if spec := s.guest.Spec(); spec.Disks[i].Path != "" || int64(spec.Disks[i].Size) == size {
		return nil
	}
	return s.guest.Write(func(r *records.Guest) { r.Spec = r.Spec.Resized(i, size) })
}

// agreeOnSizes makes spec and disks of a running guest say the same, where a crash,
// or a takeover by a node whose copy had not grown, came between. A disk is never
// made smaller: the larger of the two stands.
func (s *Side) agreeOnSizes(ctx context.Context, m *state.Machine) {
	bound, cancel := context.WithTimeout(ctx, growAnswer)
	defer cancel()
	spec := s.guest.Spec()
	sizes, err := sizesOf(bound, m)
	if err != nil {
		if ctx.Err() == nil {
			s.guest.Log.Warn("cannot compare the sizes of the disks with the spec", "error", err)
		}
		return
	}
	if s.guest.Now().Protector != nil && !slices.Equal(s.disks, sizes) {
		// An earlier agent died when it had taken the mirrors down: what serves them
		// here is of the disks as they were.
		s.End()
	}
	mirrored := s.guest.Now().Protector != nil
	for i, d := range spec.Disks {
		said, is := int64(d.Size), sizes[i].Size
		switch {
		case said == 0 || said == is || said > is && mirrored:
			continue
		case said > is:
			err = s.growNow(bound, m, i, said)
		default:
			err = s.KeepSize(i, is)
		}
		text := fmt.Sprintf("disk %s of %s has %d bytes, but its spec says %d", d.Name, spec.Name, is, said)
		if err != nil {
			s.host.Journal.Record(events.Warning, "disk-sizes-differ", spec.Name, fmt.Sprintf("%s; this could not be corrected: %v", text, err))
			continue
		}
		s.host.Journal.Record(events.Info, "disk-resized", spec.Name, text+"; vmctl uses the larger size")
	}
}

// sizesOf are the sizes of a machine's disks as the guest sees them.
func sizesOf(ctx context.Context, m *state.Machine) ([]records.DiskSize, error) {
	bytes, err := m.DiskSizes(ctx)
	if err != nil {
		return nil, err
	}
	sizes := make([]records.DiskSize, len(bytes))
	for i, d := range m.Spec().Disks {
		sizes[i] = records.DiskSize{Name: d.Name, Size: bytes[i]}
	}
	return sizes, nil
}

// Sizes are those of the guest's disks as it sees, or would see, them.
func (s *Side) Sizes(ctx context.Context) ([]records.DiskSize, error) {
	ctx, cancel := context.WithTimeout(ctx, growAnswer)
	defer cancel()
	if m := s.guest.Now().Machine; m != nil {
		return sizesOf(ctx, m)
	}
	var sizes []records.DiskSize
	for _, d := range s.guest.Spec().Disks {
		info, err := s.host.Runner.Inspect(ctx, s.guest, d)
		if err != nil {
			return nil, err
		}
		sizes = append(sizes, records.DiskSize{Name: d.Name, Size: info.VirtualSize})
	}
	return sizes, nil
}

// GrowPeers has the peer make the disks of its replica larger.
func (s *Side) GrowPeers(ctx context.Context, sizes []records.DiskSize) error {
	if !s.host.Peer.Said().Grows {
		return errors.New("the peer runs an older version that cannot do this")
	}
	conn, err := s.host.Peer.Dial(ctx, records.PurposeDisks, s.guest.ID, wire.Options{ReadTimeout: 10 * time.Second, WriteTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = ask(ctx, conn, records.OpenRequest{Epoch: s.guest.Now().Epoch, Disks: sizes, Grow: true})
	return err
}
