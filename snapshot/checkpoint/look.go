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

// Seen is a guest as its replica had it at the last checkpoint, for somebody who keeps it while
// newer ones come. Close follows.
type Seen struct {
	replica.Seen
	Disks []*undo.View // in the order of ReplicaConfig

	of *Replica
	id string
}

// Looking says what is wanted of a checkpoint.
type Looking struct {
	ID     string               // names it, for Kept
	Memory bool                 // with it
	Usable func(id string) bool // see replica.Replica.Look
}

// Look gives the guest as it was at the last checkpoint; see replica.Replica.Look. It lasts until the
// guest is taken over.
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

// Earlier returns the snapshots since which the changed blocks may be known, the best first.
func (s *Seen) Earlier() (names []string) {
	if last, known := s.Last(); known {
		names = append(names, last)
	}
	if book := s.of.config.Ledger; book != nil {
		names = append(names, book.Snapshots()...)
	}
	return names
}

// Last is the name of what was kept last, if it is known what was written to all disks since.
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

// Changed is where a disk may differ from one that was kept by this name; false: it is not known.
func (s *Seen) Changed(disk int, name string) ([]undo.Span, bool) {
	image, book := s.of.config.Disks[disk], s.of.config.Ledger
	spans, known := s.of.disks[image.Name].Changed(name)
	if known || book == nil {
		return spans, known
	}
	// The ledger compares the snapshot with the image as it is now, and the view is older.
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

// Kept says that somebody has kept it: the next one to look hears what has changed since.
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

// track has the ledger record the changed blocks since the view, across restarts.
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

// Close lets go of what was seen.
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
