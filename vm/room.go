package vm

import (
	"context"
	"fmt"

	"vmctl/vm/disk"
)

// Images are what the disks of a new guest begin with, by the disks' names.
type Images map[string]disk.Image

// FindImages looks at the images that the disks of a new guest are copied from, and at
// the disks that exist.
func FindImages(ctx context.Context, s Spec, h Host) (Images, error) {
	tool, images := disk.Tool{Path: h.QEMUImg}, Images{}
	for _, d := range s.Disks {
		switch {
		case d.Image != "":
			source, err := disk.Inspect(ctx, tool, d.Image)
			if err != nil {
				return nil, creating(s, err)
			}
			images[d.Name] = source
		case d.Path != "":
			existing, err := disk.Existing(ctx, tool, d.Path, either(d.Format, FormatRaw))
			if err != nil {
				return nil, creating(s, err)
			}
			images[d.Name] = existing
		}
	}
	return images, nil
}

// Warnings names every file that the disks read besides those that the user has named.
func (i Images) Warnings(s Spec) (warnings []string) {
	for _, d := range s.Disks {
		for _, path := range i[d.Name].Chain {
			warnings = append(warnings, fmt.Sprintf("disk %s: reading %q too, because %s refers to it", d.Name, path, i[d.Name].Path))
		}
	}
	return warnings
}

// Possible is an error if the file system of a file takes none as large as one of the new
// disks will be, however much room it has.
func (i Images) Possible(s Spec, file string) error {
	for _, d := range s.Disks {
		if d.Path != "" || d.Format == FormatQcow2 && !d.Preallocate {
			continue
		}
		if err := disk.Takes(file, max(int64(d.Size), i[d.Name].Size)); err != nil {
			return creating(s, fmt.Errorf("disk %s: %w", d.Name, err))
		}
	}
	return nil
}

// Room is the space that disks take.
type Room struct {
	Now  int64 // bytes, when they are made
	Full int64 // once the guest has written to all of them
}

// Room says what the disks of a new guest take on this host, and on another one that has
// a replica of them.
func (i Images) Room(s Spec) (here, replica Room) {
	for _, d := range s.Disks {
		source := i[d.Name]
		full := max(int64(d.Size), source.Size)
		replica.Now, replica.Full = replica.Now+source.Data, replica.Full+full
		switch {
		case d.Path != "": // it takes its space already
		case d.Preallocate:
			here.Now, here.Full = here.Now+full, here.Full+full
		default:
			here.Now, here.Full = here.Now+source.Data, here.Full+full
		}
	}
	return here, replica
}
