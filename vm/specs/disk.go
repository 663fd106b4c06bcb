package specs

import (
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// Disk is a virtual disk. It is created empty with Size, or copied from Image, or is the existing
// file Path, which is used in place and never removed.
type Disk struct {
	Name   string `yaml:"name,omitempty" json:"name,omitempty" msgpack:"name,omitempty"`
	Size   Size   `yaml:"size,omitempty" json:"size,omitempty" msgpack:"size,omitempty"`
	Format string `yaml:"format,omitempty" json:"format,omitempty" msgpack:"format,omitempty"`
	Image  string `yaml:"image,omitempty" json:"image,omitempty" msgpack:"image,omitempty"`
	Path   string `yaml:"path,omitempty" json:"path,omitempty" msgpack:"path,omitempty"`
	// Preallocate allocates the full size at creation and ignores the guest's discards.
	Preallocate bool `yaml:"preallocate,omitempty" json:"preallocate,omitempty" msgpack:"preallocate,omitempty"`
	// Bus is the bus that the disk is attached to. Empty means virtio.
	Bus string `yaml:"bus,omitempty" json:"bus,omitempty" msgpack:"bus,omitempty"`
	// Removable allows the disk to be unplugged from the running guest. Slot is its position on the
	// bus, counted from 1; 0 means its position in the list.
	Removable bool `yaml:"removable,omitempty" json:"removable,omitempty" msgpack:"removable,omitempty"`
	Slot      int  `yaml:"slot,omitempty" json:"slot,omitempty" msgpack:"slot,omitempty"`
	// Pool is the storage pool in which the disk is created; empty means the host's default pool.
	// ReplicaPool is the peer's pool in which the replica is created; empty means the same as Pool. Like
	// Format, they do not follow a later move of the disk.
	Pool        string `yaml:"pool,omitempty" json:"pool,omitempty" msgpack:"pool,omitempty"`
	ReplicaPool string `yaml:"replica_pool,omitempty" json:"replica_pool,omitempty" msgpack:"replica_pool,omitempty"`
	// Volume is the disk's name in Pool if that pool is shared, and empty otherwise. vmctl chooses it.
	Volume string `yaml:"volume,omitempty" json:"volume,omitempty" msgpack:"volume,omitempty"`
	// Serial is the serial number that the guest sees. Empty means Name.
	Serial string `yaml:"serial,omitempty" json:"serial,omitempty" msgpack:"serial,omitempty"`
}

// Values of Disk.Format.
const (
	FormatRaw   = "raw"
	FormatQcow2 = "qcow2"
)

// TPMDiskSize is the size in bytes of the hidden disk that stores a guest's TPM state. The disk
// holds two copies of a record, which consists of a length, a CRC-32 and swtpm's state.
const TPMDiskSize = 1 << 20

// IsFirmwareOrTPM reports whether the disk backs the UEFI flash or the TPM, and so is not visible
// to the guest as a disk.
func (d Disk) IsFirmwareOrTPM() bool { return d.Bus == BusFirmware || d.Bus == BusTPM }

// FirmwareDisk returns the hidden disk that is the guest's UEFI flash, if it has one.
func (s Spec) FirmwareDisk() (Disk, bool) {
	if i := s.firstDiskOn(BusFirmware); i >= 0 {
		return s.Disks[i], true
	}
	return Disk{}, false
}

// TPMDisk returns the hidden disk that stores the state of the guest's TPM, if it has one.
func (s Spec) TPMDisk() (Disk, bool) {
	if i := s.firstDiskOn(BusTPM); i >= 0 {
		return s.Disks[i], true
	}
	return Disk{}, false
}

// firstDiskOn returns the index of the first disk on bus, or -1 if there is none.
func (s Spec) firstDiskOn(bus string) int {
	return slices.IndexFunc(s.Disks, func(d Disk) bool { return d.Bus == bus })
}

// SATAPort returns the SATA port of the disk with the given index.
func (s Spec) SATAPort(disk int) (n int) {
	for _, d := range s.Disks[:disk] {
		if d.Bus == BusSATA {
			n++
		}
	}
	return n
}

// isHostDevice reports whether Path names a block device, by the same rule as disk.IsHostDevice.
func (d Disk) isHostDevice() bool {
	return strings.HasPrefix(d.Path, "/dev/") && !strings.HasPrefix(d.Path, "/dev/shm/")
}

var diskNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,19}$`)

// MaxDiskSerial is the length of the longest serial number that virtio and SATA disks can show.
const MaxDiskSerial = 20

// CheckDiskSerial fails unless text is empty or can be a disk's serial number.
func CheckDiskSerial(text string) error {
	if len(text) > MaxDiskSerial || strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r > '~' }) {
		return fmt.Errorf("use at most %d printable ASCII characters", MaxDiskSerial)
	}
	return nil
}

func (s Spec) checkDisks(f *Problems) {
	if len(s.Disks) > MaxDisks {
		f.Add("%d disks: at most %d", len(s.Disks), MaxDisks)
	}
	names, paths := map[string]bool{}, map[string]bool{}
	for i, d := range s.Disks {
		// The name is the disk's file name and its default serial number.
		if !diskNamePattern.MatchString(d.Name) {
			f.Add("disk %d: name %q: use 1 to 20 of a-z, 0-9 and '-'", i, d.Name)
		} else if names[d.Name] {
			f.Add("disk %q is listed twice", d.Name)
		}
		names[d.Name] = true
		if d.Path != "" && paths[filepath.Clean(d.Path)] {
			f.Add("disk %q: another disk already uses path %q", d.Name, d.Path)
		}
		paths[filepath.Clean(d.Path)] = true
		d.check(f)
	}
}

func (d Disk) check(f *Problems) {
	switch {
	case d.Format == "" && d.Path != "":
		f.Add("disk %q: say the format of %s, which is raw or qcow2", d.Name, d.Path)
	case d.Format != FormatRaw && d.Format != FormatQcow2:
		f.Add("disk %q: format %q: use raw or qcow2", d.Name, d.Format)
	}
	if err := CheckDiskSerial(d.Serial); err != nil {
		f.Add("disk %q: serial %.40q: %v", d.Name, d.Serial, err)
	}
	checkPath(f, "disks.image", fmt.Sprintf("disk %q: image", d.Name), d.Image)
	checkPath(f, "disks.path", fmt.Sprintf("disk %q: path", d.Name), d.Path)
	for _, pool := range []string{d.Pool, d.ReplicaPool} {
		if err := CheckPoolName(pool); pool != "" && err != nil {
			f.AddAt("disks.pool", "disk %q: pool %q: %v", d.Name, pool, err)
		}
	}
	if d.Path != "" && d.Pool != "" {
		f.Add("disk %q: path names an existing disk, which is in no pool; only its replica can be, with replica-pool", d.Name)
	}
	switch {
	case d.Path != "" && (d.Image != "" || d.Size != 0 || d.Preallocate):
		f.Add("disk %q: path names an existing disk; leave out image, size and preallocate", d.Name)
	case d.Path == "" && d.Image == "" && d.Size == 0 && d.Bus != BusFirmware:
		f.AddAt("disks.size", "disk %q: give a size, an image or a path", d.Name)
	case d.Size > 0 && d.Size < MiB:
		f.AddAt("disks.size", "disk %q: size %v is less than 1M; give a unit, such as 10G", d.Name, d.Size)
	case d.Size != 0 && (d.Size < MiB || d.Size%512 != 0 || d.Size > PiB):
		f.AddAt("disks.size", "disk %q: size %v: use at least 1M, a multiple of 512 bytes", d.Name, d.Size)
	}
}

// HaveSameKernelAndDisks reports whether two specs have the same kernel, initrd and disks, ignoring
// the disks' bus and removability.
func HaveSameKernelAndDisks(a, b Spec) bool {
	return a.Kernel == b.Kernel && a.Initrd == b.Initrd && slices.EqualFunc(a.Disks, b.Disks, func(a, b Disk) bool {
		if !a.IsFirmwareOrTPM() && !b.IsFirmwareOrTPM() {
			a.Bus, a.Removable, a.Serial = b.Bus, b.Removable, b.Serial
		}
		return a == b
	})
}

// DiskResize is a requested disk size, either absolute or relative to the current size.
type DiskResize struct {
	Size     Size
	Relative bool
}

// ParseDiskResize parses an absolute size such as "20G" or an increment such as "+5G".
func ParseDiskResize(text string) (DiskResize, error) {
	rest, relative := strings.CutPrefix(strings.TrimSpace(text), "+")
	size, err := ParseSize(rest)
	if err != nil {
		return DiskResize{}, err
	}
	return DiskResize{size, relative}, nil
}

// TargetSize returns the new size in bytes of a disk that has currentSize bytes. The result may be
// smaller than currentSize.
func (g DiskResize) TargetSize(currentSize int64) (int64, error) {
	size := g.Size
	if g.Relative {
		size = size.Add(Size(currentSize))
	}
	if size < MiB || size%512 != 0 || size > PiB {
		return 0, fmt.Errorf("a disk of %v: use at least 1M, at most 1P, a multiple of 512 bytes", size)
	}
	return int64(size), nil
}

// WithDiskSize returns a copy of the spec with a new size for the given disk. An existing file
// (Disk.Path) has no size in the spec, so its entry is unchanged.
func (s Spec) WithDiskSize(diskIndex int, size int64) Spec {
	s.Disks = append([]Disk(nil), s.Disks...)
	if d := &s.Disks[diskIndex]; d.Path == "" {
		d.Size = Size(size)
	}
	return s
}

// MaxCDROMs limits the number of CD-ROM drives per guest.
const MaxCDROMs = 2

// Drive is a CD-ROM drive in a Spec.
type Drive struct {
	// Image is the path that the ISO image was copied from, or "" if the drive is empty.
	Image string `yaml:"image,omitempty" json:"image,omitempty" msgpack:"image,omitempty"`
	// Copy is the file name of the guest's private copy of the image.
	Copy string `yaml:"copy,omitempty" json:"copy,omitempty" msgpack:"copy,omitempty"`
}

var isoCopyPattern = regexp.MustCompile(`^cd-[0-9a-f]{16}\.iso$`)

// IsPrivateISOFilename reports whether name is the file name of a private copy of an ISO image.
func IsPrivateISOFilename(name string) bool { return isoCopyPattern.MatchString(name) }

// assignISOCopyNames returns a copy of drives in which every drive with an image has a Copy name,
// derived from the image's path and its Host.FileStamp.
func assignISOCopyNames(drives []Drive, host Host) []Drive {
	drives = slices.Clone(drives)
	for i, d := range drives {
		if d.Image == "" {
			drives[i].Copy = ""
		} else if !IsPrivateISOFilename(d.Copy) {
			drives[i].Copy = fmt.Sprintf("cd-%.8x.iso", sha256.Sum256([]byte(d.Image+host.FileStamp(d.Image))))
		}
	}
	return drives
}

// WithoutCDMedia returns as many empty CD-ROM drives as there are in drives.
func WithoutCDMedia(drives []Drive) []Drive {
	return append([]Drive(nil), make([]Drive, len(drives))...)
}

// LocalPool is the storage pool that every host has: the guests' own directories in the state directory.
const LocalPool = "local"

var poolNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9_-]{0,31}$`)

// CheckPoolName returns an error if name cannot be the name of a storage pool.
func CheckPoolName(name string) error {
	switch {
	case !poolNamePattern.MatchString(name):
		return errors.New("use a name of 1 to 32 of a-z, 0-9, '-' and '_'")
	case name == "default" || name == "original":
		return errors.New("`vmctl vm disk move` gives that name another meaning")
	}
	return nil
}

// WithoutPools returns the disks without their pools, which are no part of the virtual hardware.
func WithoutPools(disks []Disk) []Disk {
	disks = slices.Clone(disks)
	for i := range disks {
		disks[i].Pool, disks[i].ReplicaPool = "", ""
	}
	return disks
}

// PoolForCopy returns the pool in which the partner creates its copy of the disk, or "" for that
// host's default pool. ownPool is the pool that holds the disk on this host. After a failover that is
// the replica's pool, and the other copy then belongs in the disk's.
func (d Disk) PoolForCopy(ownPool string) string {
	switch {
	case d.IsFirmwareOrTPM():
		return LocalPool
	case d.ReplicaPool == "" || d.ReplicaPool == ownPool && d.Pool != "":
		return d.Pool
	}
	return d.ReplicaPool
}

// IsShared reports whether the disk has a single copy, in a pool that its hosts share.
func (d Disk) IsShared() bool { return d.Volume != "" }

// HasSharedDisks reports whether any disk is in a shared pool.
func (s Spec) HasSharedDisks() bool { return slices.ContainsFunc(s.Disks, Disk.IsShared) }

// SharedDisks returns the disks that are in shared pools.
func (s Spec) SharedDisks() []Disk {
	return slices.DeleteFunc(slices.Clone(s.Disks), func(d Disk) bool { return !d.IsShared() })
}

// LocalDisks returns the disks of which each host has its own copy. Only they are replicated.
func (s Spec) LocalDisks() []Disk { return slices.DeleteFunc(slices.Clone(s.Disks), Disk.IsShared) }

// NewVolumeName returns a name for a disk in a shared pool. Its random part keeps a restored copy of the
// guest, even in another cluster, away from the original's volume.
func NewVolumeName(guestName, diskName string) string {
	return fmt.Sprintf("%s-%s-%.10s", guestName, diskName, strings.ToLower(rand.Text()))
}

var volumeNamePattern = regexp.MustCompile(`^\w[\w.-]{0,127}$`)

func (s Spec) checkSharedDisks(f *Problems) {
	for _, d := range s.SharedDisks() {
		switch {
		case !volumeNamePattern.MatchString(d.Volume) || d.Pool == "":
			f.Add("disk %q: vmctl chooses the volume of a disk in a shared pool; leave it out", d.Name)
		case s.Protection.ResumesOnFailover():
			f.Add("disk %q: protection %s rolls a replica back to a checkpoint, and the shared pool %s has one copy; "+
				"use protection restart, or a pool that is not shared, such as pool=%s", d.Name, s.Protection.Level, d.Pool, LocalPool)
		case d.ReplicaPool != "":
			f.Add("disk %q: a disk in the shared pool %s has no replica; leave out replica-pool", d.Name, d.Pool)
		case d.Format != FormatRaw: // during a migration, two QEMUs have the disk open
			f.Add("disk %q: a disk in the shared pool %s must have the format raw", d.Name, d.Pool)
		}
	}
}
