package vm

import (
	"context"
	"fmt"

	"vmctl/vm/disk"
)

// SourceImages maps the disk names of a new guest to the images that provide their initial content.
type Images map[string]disk.Image

// FindImages inspects the images that a new guest's disks are copied from, and its existing disk
// files.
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

// Warnings returns a warning for each file that an image refers to, such as a backing file, and
// that is read although the user did not name it.
func (i Images) Warnings(s Spec) (warnings []string) {
	for _, d := range s.Disks {
		for _, path := range i[d.Name].Chain {
			warnings = append(warnings, fmt.Sprintf("disk %s: reading %q too, because %s refers to it", d.Name, path, i[d.Name].Path))
		}
	}
	return warnings
}

// CheckFileSizes fails if a new disk would exceed the maximum file size of the file system that
// holds file, regardless of free space.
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

// DiskSpace is the space that a guest's disks occupy, in bytes.
type Room struct {
	Now  int64 // right after creation
	Full int64 // once the disks are fully written
}

// RequiredSpace returns the space that a new guest's disks need on this host and on the host of
// their replica.
func (i Images) Room(s Spec) (here, replica Room) {
	for _, d := range s.Disks {
		source := i[d.Name]
		full := max(int64(d.Size), source.Size)
		replica.Now, replica.Full = replica.Now+source.Data, replica.Full+full
		switch {
		case d.Path != "": // an existing file needs no new space
		case d.Preallocate:
			here.Now, here.Full = here.Now+full, here.Full+full
		default:
			here.Now, here.Full = here.Now+source.Data, here.Full+full
		}
	}
	return here, replica
}
