package disk

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// The directory of an image may also hold disks that this host does not know, such as that of a removed guest. Being beside the
// image is therefore not enough for a file that a header names. Either its name ties it to the image, or the user has set it apart:
// a base image is write-protected, which no guest's disk can be.

// extentSuffix is what VMware, VirtualBox and QEMU append to the name of a descriptor.
var extentSuffix = regexp.MustCompile(`^-(flat|delta|sesparse|pt|[sf]\d+)\.vmdk$`)

// CheckParts returns ErrForeignFile unless all extents and backing files belong to the image.
func (s Scope) CheckParts(image SourceImage) error {
	for _, extent := range image.Extents {
		if extent.Path == image.Path || isExtentOf(image.Path, extent.Path) {
			continue
		}
		if err := s.checkSetApart(extent.Path); err != nil {
			return err
		}
	}

	if image.Backing == nil {
		return nil
	}
	if s.HasDescription {
		return s.CheckParts(*image.Backing)
	}
	return cmp.Or(s.checkSetApart(image.Backing.Path), s.CheckParts(*image.Backing))
}

func isExtentOf(descriptor, extent string) bool {
	stem, isVMDK := strings.CutSuffix(realPath(descriptor), ".vmdk")
	suffix, hasStem := strings.CutPrefix(realPath(extent), stem)
	return isVMDK && hasStem && extentSuffix.MatchString(suffix)
}

// checkSetApart fails for a file that could be a guest's disk, unless the user has named its directory.
func (s Scope) checkSetApart(path string) error {
	real := realPath(path)
	info, err := os.Stat(real)
	if err != nil {
		return err
	}

	const anyoneWrites = 0o222
	if info.Mode()&anyoneWrites == 0 || isBelow(s.DiskDir, real) {
		return nil
	}
	return fmt.Errorf("%w: %q could be the disk of another guest; if it does belong to the image, write-protect it with `chmod a-w`, "+
		"or give an import --disk-dir", ErrForeignFile, real)
}

// checkDataFile fails unless an image's external data file, which cannot be write-protected, is named after the image.
func checkDataFile(image, data string) error {
	if strings.HasPrefix(realPath(data), realPath(image)+".") {
		return nil
	}
	return fmt.Errorf("%w: its data file %q could be the disk of another guest; if it does belong to the image, link it to %[3]s.raw, "+
		"and run `qemu-img amend -o data_file=%[3]s.raw %[3]s`", ErrForeignFile, data, realPath(image))
}

// realPath returns path without symbolic links, or unchanged if it leads nowhere.
func realPath(path string) string {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return path
	}
	return real
}
