package disk

import (
	"fmt"
	"io"
	"path/filepath"
	"regexp"
	"strings"
)

// Any file can be read as a raw disk, and a guest can write any header to its raw disk. Neither can change a file's name or length.
var (
	// diskName also matches Proxmox VE's volumes, UEFI variables and the state of swtpm.
	diskName = regexp.MustCompile(`(?i)(\.(raw|img|dd|iso|qcow2?|qed|vmdk|vdi|vhdx?|fd|nvram|permall)|/(vm|base)-\d+-[\w-]+)(\.(gz|xz|zst|bz2))?$`)
	rawName  = regexp.MustCompile(`(?i)(\.(raw|dd|iso)|-flat\.vmdk|/(vm|base)-\d+-[\w-]+)$`)

	compressedName = regexp.MustCompile(`(?i)\.(gz|xz|zst|bz2)$`)
)

// looksLikeDisk tells a disk from a key or a document, by its name or its first sector. Where a disk is expected, whole sectors
// under a name without an extension suffice.
func looksLikeDisk(real string, isExpected bool) bool {
	if diskName.MatchString(real) || IsDevice(real) {
		return true
	}

	file, err := StatSourceImageFile(real)
	if err != nil {
		return false
	}
	if isExpected && filepath.Ext(real) == "" && file.Size%512 == 0 {
		return true
	}

	isDisk := false
	err = file.WithReader(func(r *io.SectionReader) error {
		sector := make([]byte, 512)
		_, _ = r.ReadAt(sector, 0) // a descriptor may be shorter
		h, err := readHeader(r, "")
		hasBootSector := string(sector[510:]) == "\x55\xaa"
		isDisk = hasBootSector || string(sector[:4]) == "QFI\xfb" || (err == nil && h.format != "raw")
		return nil
	})
	return err == nil && isDisk
}

// checkMayRefer refuses to follow the header of what may be a raw disk. Raw disks and qcow2 files are both named .img, but only
// the former are regularly a whole number of MiB long.
func checkMayRefer(file SourceImageFile, isProbed bool, reference string) error {
	for _, path := range []string{file.Path, FollowSymlinks(file.Path), compressedName.ReplaceAllString(file.UnpackedFrom, "")} {
		mayBeRaw := isProbed && strings.EqualFold(filepath.Ext(path), ".img") && file.Size%(1<<20) == 0
		if mayBeRaw || rawName.MatchString(path) {
			return fmt.Errorf("%w: %s is named like a raw disk, but has a header that refers to %.200q, which its guest may have written; "+
				"if it is raw, convert it with `qemu-img convert -f raw -O qcow2`, and otherwise name it after its format", ErrForeignFile, path, reference)
		}
	}
	return nil
}
