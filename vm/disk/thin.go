package disk

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"vmctl/vm/kmod"
)

// ThinPool is an LVM thin pool, in which each disk is a thin volume. The path of such a disk is a symbolic
// link to the volume, in the pool's LinkDir. The links can be renamed atomically, record which volumes
// belong to vmctl, and give a replica's undo log a directory.
type ThinPool struct{ Group, Name string }

// thinLinksDir is the subdirectory of the state directory that holds the links of all thin pools.
const thinLinksDir = "/volumes/lvmthin/"

var thinPoolPattern = regexp.MustCompile(`^([\w+][\w+.-]{0,126})/([\w+][\w+.-]{0,126})$`)

// ParseThinPool parses VG/POOL.
func ParseThinPool(text string) (ThinPool, error) {
	parts := thinPoolPattern.FindStringSubmatch(text)
	if parts == nil {
		return ThinPool{}, errors.New("an LVM thin pool is given as lvmthin:VG/POOL")
	}
	return ThinPool{parts[1], parts[2]}, nil
}

func thinPoolAt(dir string) (ThinPool, bool) {
	_, name, found := strings.Cut(dir, thinLinksDir)
	if !found {
		return ThinPool{}, false
	}
	pool, err := ParseThinPool(name)
	return pool, err == nil
}

// IsThinVolume reports whether path is a disk of an LVM thin pool.
func IsThinVolume(path string) bool {
	_, ok := thinPoolAt(filepath.Dir(path))
	return ok
}

// String returns VG/POOL.
func (p ThinPool) String() string { return p.Group + "/" + p.Name }

// LinkDir returns the directory of the pool's disks.
func (p ThinPool) LinkDir(stateDir string) string {
	return filepath.Join(stateDir, thinLinksDir, p.String())
}

// logicalVolume is a row of the report of lvs.
type logicalVolume struct {
	Name     string `json:"lv_name"`
	UUID     string `json:"lv_uuid"`
	Attr     string `json:"lv_attr"`
	Pool     string `json:"pool_lv"`
	Size     int64  `json:"lv_size,string"`
	Extent   int64  `json:"vg_extent_size,string"`
	Data     string `json:"data_percent"` // empty for an inactive volume
	Metadata string `json:"metadata_percent"`
	Modules  string `json:"lv_modules"` // the device-mapper targets that it needs, such as "thin-pool,raid"
}

// Positions in lv_attr; see lvs(8).
const attrType, attrState, attrZero, attrHealth = 0, 4, 7, 8

func (v logicalVolume) has(position int, letters string) bool {
	return position < len(v.Attr) && strings.IndexByte(letters, v.Attr[position]) >= 0
}

func (v logicalVolume) part(percent string) int64 {
	value, _ := strconv.ParseFloat(percent, 64)
	return int64(float64(v.Size) * value / 100)
}

// free returns a pool's free bytes. Metadata that is almost full counts like data, because it stops all
// writes to new blocks too.
func (v logicalVolume) free() int64 {
	used := v.part(v.Data)
	if metadata := v.part(v.Metadata); metadata > v.Size/10*9 {
		used = max(used, metadata)
	}
	return v.Size - used
}

var volumeGroups = queryCache[map[string]logicalVolume]{maxAge: 4 * time.Second}

// volumes returns the logical volumes of the pool's volume group by name.
func (p ThinPool) volumes(ctx context.Context) (map[string]logicalVolume, error) {
	return volumeGroups.get(p.Group, func() (map[string]logicalVolume, error) {
		var output struct {
			Report []struct{ LV []logicalVolume }
		}
		_, err := newStorageTool(ctx, "lvm2", "lvm", "lvs", "--reportformat", "json", "--units", "b", "--nosuffix",
			"-o", "lv_name,lv_uuid,lv_attr,pool_lv,lv_size,vg_extent_size,data_percent,metadata_percent,lv_modules", p.Group).output(ctx, &output)
		volumes := map[string]logicalVolume{}
		for _, report := range output.Report {
			for _, v := range report.LV {
				volumes[v.Name] = v
			}
		}
		return volumes, err
	})
}

// change runs an LVM command to its end even if ctx ends, because a killed one can leave the pool suspended.
func (p ThinPool) change(ctx context.Context, args ...string) error {
	defer volumeGroups.forget(p.Group)
	ctx = context.WithoutCancel(ctx)
	_, err := newStorageTool(ctx, "lvm2", "lvm", args...).output(ctx, nil)
	return err
}

// ThinPoolInfo describes a usable thin pool.
type ThinPoolInfo struct {
	UUID        string
	Free, Total int64
	Extent      int64 // the size of every volume is a multiple of it
}

// Inspect checks that the pool is usable. It activates the pool and the volumes in linkDir, which a host
// need not do when it boots.
func (p ThinPool) Inspect(ctx context.Context, linkDir string) (ThinPoolInfo, error) {
	volumes, err := p.volumes(ctx)
	switch pool := volumes[p.Name]; {
	case err != nil:
		return ThinPoolInfo{}, err
	case !pool.has(attrType, "t"):
		return ThinPoolInfo{}, fmt.Errorf("%v is not a thin pool; `lvcreate --type thin-pool` creates one", p)
	case !pool.has(attrZero, "z"):
		return ThinPoolInfo{}, fmt.Errorf("new volumes in %v would show old data; run `lvchange --zero y %[1]v`", p)
	case pool.has(attrHealth, "FM"):
		return ThinPoolInfo{}, fmt.Errorf("%v has failed, or its metadata is full or read-only; see lvmthin(7)", p)
	}
	links, _ := os.ReadDir(linkDir) // missing before the pool is added
	names, inactive := []string{p.Name}, []string(nil)
	for _, link := range links {
		if !strings.HasSuffix(link.Name(), partialSuffix) {
			names = append(names, volumeName(filepath.Join(linkDir, link.Name())))
		}
	}
	for _, name := range names {
		if volumes[name].has(attrState, "-") {
			inactive = append(inactive, p.Group+"/"+name)
		}
	}
	if len(inactive) > 0 {
		if err = p.activate(ctx, volumes[p.Name], inactive); err == nil {
			volumes, err = p.volumes(ctx)
		}
	}
	pool := volumes[p.Name]
	return ThinPoolInfo{pool.UUID, pool.free(), pool.Size, pool.Extent}, err
}

// activate activates volumes of the pool. It loads the pool's kernel modules first, because LVM runs modprobe
// with the agent's capabilities, which do not suffice.
func (p ThinPool) activate(ctx context.Context, pool logicalVolume, names []string) error {
	var modules []string
	for target := range strings.FieldsFuncSeq(pool.Modules, func(r rune) bool { return r == ',' }) {
		modules = append(modules, "dm-"+target)
	}
	loadErr := kmod.Load(ctx, modules...) // harmless if LVM can do without
	if err := p.change(ctx, append([]string{"lvchange", "--activate", "y", "--ignoreactivationskip"}, names...)...); err != nil {
		return errors.Join(err, loadErr)
	}
	return nil
}

// volumeName returns the name of the logical volume behind a link, or "".
func volumeName(link string) string {
	target, _ := os.Readlink(link)
	_, name := filepath.Split(target)
	return name
}

// LogicalVolume returns VG/LV for a disk of a thin pool, and otherwise "".
func LogicalVolume(path string) string {
	pool, isThin := thinPoolAt(filepath.Dir(path))
	if !isThin || volumeName(path) == "" {
		return ""
	}
	return pool.Group + "/" + volumeName(path)
}

// Describe names a disk for a user who is to delete it. Deleting the link of a thin volume would leave its data behind.
func Describe(path string) string {
	volume := LogicalVolume(path)
	if volume == "" {
		return path
	}
	return fmt.Sprintf("%s (a link to the logical volume %s)", path, volume)
}

// checkSize refuses a size that LVM would round up, because both copies of a disk must be equally large.
func (p ThinPool) checkSize(ctx context.Context, size int64) error {
	volumes, err := p.volumes(ctx)
	if extent := volumes[p.Name].Extent; extent != 0 && size%extent != 0 {
		return fmt.Errorf("a volume in %v must be a multiple of %d KiB: first enlarge the disk to %dK with `vmctl vm disk resize`",
			p, extent>>10, (size/extent+1)*extent>>10)
	}
	return err
}

var notInVolumeNames = regexp.MustCompile(`[^a-zA-Z0-9]+`) // LVM also reserves words that start with an underscore

func partialLink(path string) string {
	return filepath.Join(filepath.Dir(path), partialPrefix(path)+rand.Text()+partialSuffix)
}

func (p ThinPool) create(ctx context.Context, path string, size int64, fill func(string) error) (err error) {
	if err := p.checkSize(ctx, size); err != nil {
		return err
	}
	label, _, _ := strings.Cut(filepath.Base(path), ".raw")
	name := fmt.Sprintf("vmctl-%.48s-%.6s", notInVolumeNames.ReplaceAllString(label, "-"), strings.ToLower(rand.Text()))
	// The link comes first, so that a crash leaves no volume that vmctl does not know.
	link := partialLink(path)
	if err := errors.Join(os.Symlink(filepath.Join("/dev", p.Group, name), link), SyncDirectory(filepath.Dir(path))); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.removeLink(context.WithoutCancel(ctx), link)) }() // a no-op after the rename
	virtualSize := fmt.Sprint(size, "b")
	if err := p.change(ctx, "lvcreate", "--yes", "--type", "thin", "--virtualsize", virtualSize, "--name", name, "--thinpool", p.String()); err != nil {
		return err
	}
	if err := errors.Join(fill(link), Sync(link)); err != nil {
		return err
	}
	return DurableRenameNoReplace(link, path)
}

func (p ThinPool) grow(ctx context.Context, path string, size int64) error {
	if now, err := RawSize(path); err != nil || now >= size {
		return err
	}
	if err := p.checkSize(ctx, size); err != nil {
		return err
	}
	return p.change(ctx, "lvextend", "--size", fmt.Sprint(size, "b"), p.Group+"/"+volumeName(path))
}

// removeLink removes a link and its volume.
func (p ThinPool) removeLink(ctx context.Context, link string) error {
	name := volumeName(link)
	if name == "" {
		return nil
	}
	volumeGroups.forget(p.Group)
	volumes, err := p.volumes(ctx)
	if volumes[name].Pool == p.Name {
		err = p.change(ctx, "lvremove", "--yes", p.Group+"/"+name)
	}
	if err != nil {
		return err
	}
	return os.Remove(link)
}

func (p ThinPool) removePartial(ctx context.Context, path string) (err error) {
	links, _ := partialFiles(path)
	for _, link := range links {
		err = errors.Join(err, p.removeLink(ctx, link))
	}
	return err
}

func (p ThinPool) remove(ctx context.Context, path string) error {
	return errors.Join(p.removePartial(ctx, path), p.removeLink(ctx, path))
}

func (p ThinPool) replace(ctx context.Context, staged, path string) error {
	if volumeName(staged) != "" || volumeName(path) == "" {
		if err := os.Rename(path, partialLink(path)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
		if err := DurableRenameNoReplace(staged, path); err != nil {
			return err
		}
	}
	return p.removePartial(ctx, path)
}

func (p ThinPool) allocated(ctx context.Context, path string) (int64, error) {
	volumes, err := p.volumes(ctx)
	v := volumes[volumeName(path)]
	return v.part(v.Data), err
}

func (p ThinPool) space(ctx context.Context) (free, total int64, err error) {
	volumes, err := p.volumes(ctx)
	return volumes[p.Name].free(), volumes[p.Name].Size, err
}

// GrowThinVolume enlarges the volume of a disk, even while it is open.
func GrowThinVolume(ctx context.Context, path string, size int64) error {
	return storeOf(path).grow(ctx, path, size)
}

// FitThinVolume gives a replica's volume the given size. It creates the volume if that is missing, and
// creates it anew if it is too large.
func FitThinVolume(ctx context.Context, path string, size int64) error {
	pool, _ := thinPoolAt(filepath.Dir(path))
	if now, err := RawSize(path); err == nil && now == size {
		return nil
	}
	volumeGroups.forget(pool.Group)
	if _, err := pool.Inspect(ctx, filepath.Dir(path)); err != nil { // an inactive volume must not count as missing
		return err
	}
	volumes, err := pool.volumes(ctx)
	if v, exists := volumes[volumeName(path)]; err == nil && exists && v.Size <= size {
		return pool.grow(ctx, path, size)
	}
	if err == nil {
		err = pool.remove(ctx, path)
	}
	if err != nil {
		return err
	}
	return QEMUImg{}.Create(ctx, CreateOptions{Path: path, Format: "raw", Size: size})
}
