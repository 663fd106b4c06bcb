package vm

import (
	"cmp"
	"context"
	"fmt"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// SourceImages maps the disk names of a new guest to the images that provide their initial content.
type SourceImages map[string]disk.Image

// InspectSourceImages inspects the images that a new guest's disks are copied from, and its
// existing disk files.
func InspectSourceImages(ctx context.Context, s specs.Spec, h Host) (SourceImages, error) {
	tool, images := disk.QEMUImg{Path: h.QEMUImg}, SourceImages{}
	for _, d := range s.Disks {
		switch {
		case d.Image != "":
			source, err := disk.InspectImage(ctx, tool, d.Image)
			if err != nil {
				return nil, wrapCreateError(s, err)
			}
			images[d.Name] = source
		case d.Path != "":
			existing, err := disk.InspectExistingDisk(ctx, tool, d.Path, cmp.Or(d.Format, specs.FormatRaw))
			if err != nil {
				return nil, wrapCreateError(s, err)
			}
			images[d.Name] = existing
		}
	}
	return images, nil
}

// ReferencedFileWarnings returns a warning for each file that an image refers to, such as a backing
// file, and that is read although the user did not name it.
func (i SourceImages) ReferencedFileWarnings(s specs.Spec) (warnings []string) {
	for _, d := range s.Disks {
		for _, path := range i[d.Name].ReferencedPaths {
			warnings = append(warnings, fmt.Sprintf("disk %s: reading %q too, because %s refers to it", d.Name, path, i[d.Name].Path))
		}
	}
	return warnings
}

// CheckFileSizeLimit fails if a new disk would exceed the maximum file size of the file system that
// holds targetPath, regardless of free space.
func (i SourceImages) CheckFileSizeLimit(s specs.Spec, targetPath string) error {
	for _, d := range s.Disks {
		if d.Path != "" || d.Format == specs.FormatQcow2 && !d.Preallocate {
			continue
		}
		if err := disk.CheckMaxFileSize(targetPath, max(int64(d.Size), i[d.Name].Size)); err != nil {
			return wrapCreateError(s, fmt.Errorf("disk %s: %w", d.Name, err))
		}
	}
	return nil
}

// DiskSpaceRequirement is the space that a guest's disks occupy, in bytes.
type DiskSpaceRequirement struct {
	Initial int64 // right after creation
	Full    int64 // once the disks are fully written
}

// RequiredSpace returns the space that a new guest's disks need on this host and on the host of
// their replica.
func (i SourceImages) RequiredSpace(s specs.Spec) (local, replica DiskSpaceRequirement) {
	for _, d := range s.Disks {
		source := i[d.Name]
		full := max(int64(d.Size), source.Size)
		replica.Initial, replica.Full = replica.Initial+source.DataSize, replica.Full+full
		switch {
		case d.Path != "": // an existing file needs no new space
		case d.Preallocate:
			local.Initial, local.Full = local.Initial+full, local.Full+full
		default:
			local.Initial, local.Full = local.Initial+source.DataSize, local.Full+full
		}
	}
	return local, replica
}
