package ledger

import (
	"cmp"
	"fmt"
	"strings"

	"vmctl/vm/disk"

	"golang.org/x/sys/unix"
)

// ImageFingerprint identifies an image file and its last modification, to detect changes made
// outside vmctl.
type ImageFingerprint struct {
	File    string `msgpack:"file"`    // see disk.FileID; empty if the file is missing
	Changed int64  `msgpack:"changed"` // ctime in nanoseconds, which no user can set; for a device, see deviceUnwritten
	// ThinID is the result of disk.ThinDeviceID. It is no part of File, so that an unknown one is no difference.
	ThinID string `msgpack:"thin_id,omitempty"`
}

// deviceUnwritten is ImageFingerprint.Changed of a block device that nothing has written since it appeared,
// as after a reboot. A device has no ctime, so each changed sector lowers that value instead.
const deviceUnwritten = -1

func statSeal(path string) ImageFingerprint {
	if disk.IsDevice(path) {
		id := disk.DeviceID(path)
		if id != "" && disk.IsHostDevice(path) { // the new part of an enlarged device need not read as zeroes
			size, _ := disk.RawSize(path)
			id += fmt.Sprint(" ", size)
		}
		return ImageFingerprint{File: id, Changed: deviceUnwritten - disk.SectorsChanged(path), ThinID: disk.ThinDeviceID(path)}
	}
	var info unix.Statx_t
	if err := unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_INO|unix.STATX_CTIME, &info); err != nil {
		return ImageFingerprint{}
	}
	return ImageFingerprint{File: cmp.Or(disk.FileID(path), fmt.Sprint(info.Ino, " 0.000000000")), Changed: info.Ctime.Sec*1e9 + int64(info.Ctime.Nsec)}
}

// stat returns the combined identity and change time of all files of a disk.
func (l *Ledger) stat(disk string) ImageFingerprint {
	seal := l.opts.Stat(l.opts.ImagePath(disk))
	data, backing := l.opts.ReferencedFiles(disk)
	for _, path := range data {
		other := l.opts.Stat(path)
		seal.File += " " + other.File
		seal.Changed = max(seal.Changed, other.Changed)
	}
	// Backing files are compared by mtime, because their ctime also changes when another guest is
	// granted access to them.
	for _, path := range backing {
		var info unix.Stat_t
		_ = unix.Stat(path, &info) // a missing file differs from any other
		seal.File += fmt.Sprintf(" %d %d", info.Ino, info.Mtim.Nano())
	}
	if e := l.disks[disk]; e != nil && e.Seal.File != seal.File {
		e.upgradeFileID(l.opts.ImagePath(disk))
		if e.Next != nil && e.Next.File == seal.File {
			e.Seal, e.Next = *e.Next, nil
		}
	}
	if e := l.disks[disk]; e != nil && e.Seal.File == seal.File && e.Seal.ThinID == "" {
		e.Seal.ThinID = seal.ThinID
	}
	return seal
}

// upgradeFileID spares an image on Btrfs that release 0.3.0 has sealed from counting as another file.
func (e *entry) upgradeFileID(path string) {
	if old := disk.BirthID(path); old != "" && strings.HasPrefix(e.Seal.File, old) {
		e.Seal.File = disk.FileID(path) + e.Seal.File[len(old):]
	}
}

// seal marks the ledger idle and records the images' current fingerprints. The caller holds mu.
func (l *Ledger) seal() {
	l.State = idle
	for disk, e := range l.disks {
		e.Seal.Changed = l.stat(disk).Changed
	}
}

// InvalidateModifiedImages drops the metadata of each disk whose image was replaced, or was
// modified while nothing was allowed to write to it.
func (l *Ledger) InvalidateModifiedImages() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.checkSeals()
}

func (l *Ledger) checkSeals() (tampered bool) {
	if l.State == restoring {
		return false
	}
	for disk, e := range l.disks {
		switch now := l.stat(disk); {
		case now.File == "" && l.opts.IsRemoved != nil && l.opts.IsRemoved(disk):
			l.forget(disk)
			continue
		case now.File != e.Seal.File || now.File == "":
			l.Reason = fmt.Sprintf("disk %s is in another file", disk)
			l.noteAlteration()
		case l.isModified(e, now):
			l.noteEdit(disk)
		default:
			continue
		}
		l.forget(disk)
		tampered, l.Edited = true, true
	}
	return tampered
}

func (l *Ledger) isModified(e *entry, now ImageFingerprint) bool {
	isRolledBack := now.ThinID != "" && now.ThinID != e.Seal.ThinID
	isWritten := l.State == idle && now.Changed != e.Seal.Changed && now.Changed != deviceUnwritten
	return isRolledBack || isWritten
}

// HasEditedImages reports whether one of the disks has changed outside of replication since the last resync began. It
// fails if an image is missing, and forgets nothing, because that image's storage may return.
func (l *Ledger) HasEditedImages(disks []string) (edited bool, _ error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, disk := range disks {
		if path := l.opts.ImagePath(disk); l.opts.Stat(path).File == "" {
			return false, fmt.Errorf("%s, the image of disk %s, is missing", path, disk)
		}
		if l.State == idle {
			e, now := l.entry(disk), l.stat(disk) // a ledger that was discarded notices the edits from now on
			edited = edited || now.File != e.Seal.File || l.isModified(e, now)
		}
	}
	return edited || l.Edited, nil
}

// IsUndisturbed reports whether a disk has been resynced, and has had neither an unverified crash nor an outside change since.
func (l *Ledger) IsUndisturbed(disk string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	e, now := l.disks[disk], l.stat(disk)
	return !l.Unverified && e != nil && e.Size > 0 && now.File == e.Seal.File && !l.isModified(e, now)
}

// IsImageAt reports whether a path leads to the file that the ledger knows as a disk's image, and not to a copy of it.
func (l *Ledger) IsImageAt(disk, path string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	e := l.disks[disk]
	if e == nil {
		return false
	}
	e.upgradeFileID(path)
	return e.Seal.File == l.opts.Stat(path).File
}

// noteEdit precedes the forgetting of a disk whose image was modified. The caller holds mu.
func (l *Ledger) noteEdit(disk string) {
	l.Reason, l.Edited = fmt.Sprintf("the file of disk %s was modified outside of vmctl", disk), true
	l.noteAlteration()
	if l.BeforeEdit == nil {
		l.BeforeEdit = map[string]entry{}
	}
	if e := l.disks[disk]; e.Size > 0 {
		l.BeforeEdit[disk] = *e
	}
}

// ReplicatedSize returns the size that a disk had in its last resync, or 0 if that is unknown or its image is another file now.
func (l *Ledger) ReplicatedSize(disk string) int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	known, now := l.BeforeEdit[disk], l.stat(disk)
	if e := l.disks[disk]; e != nil && e.Size > 0 {
		known = *e
	}
	if known.Seal.File != now.File {
		return 0
	}
	return known.Size
}

// checkAfterReboot looks for what has happened to the images since an earlier boot stored the ledger.
func (l *Ledger) checkAfterReboot() {
	l.distrustHostDevices()
	if l.State == running && l.Generation != "" && l.Crash == 0 {
		l.Crash = l.nextNumber()
	}
	if l.State != idle {
		l.checkSinceBoot()
		l.checkRollback()
	}
}

// distrustHostDevices has the user's block devices read in full by the next verification and the next snapshot. A reboot
// resets the only counter that reveals an edit.
func (l *Ledger) distrustHostDevices() {
	if !l.MayBeEdited {
		l.EditFollowsCrash = l.State == running
	}

	for name := range l.disks {
		if !disk.IsHostDevice(l.opts.ImagePath(name)) {
			continue
		}

		l.Unverified = true
		l.MayBeEdited = !l.Replica
		for _, s := range l.snapshots {
			delete(s.changed, name)
		}
	}
}

// checkRollback drops the metadata of each image that is older than its last flush, as after the rollback of its storage to a
// snapshot. The other host then has the newer data. The caller holds mu.
func (l *Ledger) checkRollback() {
	for name, e := range l.disks {
		now := l.opts.Stat(l.opts.ImagePath(name))
		hasChangeTime := now.Changed > 0
		if hasChangeTime && now.File == e.Flushed.File && now.Changed < e.Flushed.Changed {
			l.noteEdit(name)
			l.forget(name)
			l.Reason = fmt.Sprintf("the file of disk %s was rolled back outside of vmctl", name)
		}
	}
}

// checkSinceBoot detects images that were modified outside vmctl after a host crash, and drops
// their metadata. A crash leaves no recorded ctime to compare with. But vmctl has not written to
// the images since the boot, so a ctime after the boot reveals an outside change.
func (l *Ledger) checkSinceBoot() {
	booted := l.opts.BootTime.UnixNano()
	if l.Saved >= booted { // the clock was set back, so change times are meaningless
		return
	}
	for disk := range l.disks {
		if changed := l.stat(disk).Changed; changed >= booted || changed < deviceUnwritten {
			l.noteEdit(disk)
			l.forget(disk)
		}
	}
}

// AnnounceImageMove precedes the switch of a disk to a copy of its image. The copy then counts as no alteration, even if the agent
// fails or the images are checked before UpdateImageFingerprint.
func (l *Ledger) AnnounceImageMove(disk, to string) error {
	next := l.opts.Stat(to)
	return l.update(func() bool {
		e := l.disks[disk]
		if e == nil || next.File == "" {
			return false
		}
		e.Next = &next
		return true
	})
}

// UpdateImageFingerprint records the current identity and change time of a disk's file, after vmctl
// has relocated or grown the file without changing its content. Call InvalidateModifiedImages
// before that operation.
func (l *Ledger) UpdateImageFingerprint(disk string) error {
	return l.update(func() bool {
		e := l.disks[disk]
		if e != nil {
			e.Seal, e.Next = l.stat(disk), nil
		}
		return e != nil
	})
}
