package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"vmctl/snapshot/ledger"
	"vmctl/snapshot/replica"
	"vmctl/snapshot/undo"
)

// ReplicaView is a read-only view of a replica at one committed checkpoint. It lets a snapshot be
// stored while newer checkpoints arrive. The caller must call Close.
type Seen struct {
	replica.Seen
	Disks []*undo.View // in the order of ReplicaConfig.Disks

	of *Replica
	id string
}

// ViewOptions selects what OpenView provides.
type Looking struct {
	ID     string               // name of the snapshot, which MarkStored records
	Memory bool                 // include guest memory
	Usable func(id string) bool // see replica.Replica.OpenView
}

// OpenView returns a view of the guest at the last committed checkpoint; see
// replica.Replica.OpenView. The view stays valid until the replica is promoted.
func (r *Replica) Look(ctx context.Context, l Looking) (seen Seen, err error) {
	seen.of, seen.id = r, l.ID
	disks := func(sequence uint64) error {
		for _, d := range r.config.Disks {
			view, err := r.disks[d.Name].View(sequence, l.ID)
			if err != nil {
				return fmt.Errorf("disk %s: %w", d.Name, err)
			}
			seen.Disks = append(seen.Disks, view)
		}
		return nil
	}
	if l.Memory {
		seen.Seen, err = r.replica.Look(ctx, l.ID, l.Usable, disks)
	} else {
		seen.Seen, err = r.replica.LookAtDisks(ctx, disks)
	}
	if err != nil {
		return Seen{}, errors.Join(err, seen.Close())
	}
	return seen, nil
}

// BaseCandidates returns the snapshots for which the blocks changed since may be known, best
// candidate first.
func (s *Seen) Earlier() (names []string) {
	if last, known := s.Last(); known {
		names = append(names, last)
	}
	if book := s.of.config.Ledger; book != nil {
		names = append(names, book.Snapshots()...)
	}
	return names
}

// LastStored returns the name of the most recently stored snapshot, provided that the writes since
// that snapshot are known for all disks.
func (s *Seen) Last() (name string, known bool) {
	for _, disk := range s.of.disks {
		last := disk.LastKept()
		if last == "" || name != "" && last != name {
			return "", false
		}
		name = last
	}
	return name, name != ""
}

// Changed returns the ranges in which a disk may differ from the named snapshot, and reports
// whether those ranges are known.
func (s *Seen) Changed(disk int, name string) ([]undo.Span, bool) {
	image, book := s.of.config.Disks[disk], s.of.config.Ledger
	spans, known := s.of.disks[image.Name].Changed(name)
	if known || book == nil {
		return spans, known
	}
	// The ledger compares the snapshot with the current image, but the view is older. Add the
	// ranges written since the view was opened.
	changed, known := book.Changed(name, image.Name)
	later, alsoKnown := s.of.disks[image.Name].SinceView(s.id)
	for _, span := range later {
		changed.Add(span.Start, span.End-span.Start)
	}
	for span := range changed.Spans(image.Size) {
		spans = append(spans, undo.Span(span))
	}
	return spans, known && alsoKnown
}

// MarkStored records that the view has been stored as a snapshot, so that the next view can report
// what has changed since.
func (s *Seen) Kept(ctx context.Context) error {
	err := s.track()
	for _, disk := range s.of.disks {
		disk.Kept(s.id)
	}
	if s.Memory == nil {
		return err
	}
	return errors.Join(err, s.of.replica.Kept(ctx, s.id))
}

// track makes the ledger record the blocks changed since the view, across restarts.
func (s *Seen) track() error {
	book := s.of.config.Ledger
	if book == nil {
		return nil
	}
	book.Track(s.id, slices.Collect(maps.Keys(s.of.disks)))
	defer book.Untrack(s.id)
	earlier := ledger.Maps{}
	for name, disk := range s.of.disks {
		spans, known := disk.SinceView(s.id)
		if !known {
			return nil
		}
		for _, span := range spans {
			earlier.Add(name, span.Start, span.End-span.Start)
		}
	}
	return book.Keep(s.id, earlier)
}

// Close releases the view's disks and memory.
func (s *Seen) Close() (err error) {
	for _, view := range s.Disks {
		err = errors.Join(err, view.Close())
	}
	s.Disks = nil
	if s.Memory != nil {
		err = errors.Join(err, s.Memory.Close())
		s.Memory = nil
	}
	return err
}
