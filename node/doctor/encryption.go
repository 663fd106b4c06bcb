package doctor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

const (
	encryptionSubject = "encryption"
	encryptionGuide   = "/usr/share/doc/vmctl/docs/guides/encryption.md"
	encryptionTimeout = 2 * time.Second
)

// SecretPlaces lists where a host keeps keys and its guests' data.
type SecretPlaces struct {
	Pools      map[string]string // the location of each pool; specs.LocalPool is the state directory
	Problems   map[string]string // why a pool is unavailable
	Disks      []string          // paths; those in a pool are ignored
	RuntimeDir string
	ConfigFile string // if it may hold credentials
}

// cover says what keeps a thief of the drives from reading a place.
type cover string

const (
	uncovered cover = "is not encrypted"
	byDMCrypt cover = "is on dm-crypt"
	byFscrypt cover = "is encrypted with fscrypt"
	inMemory  cover = "is in memory"
)

type secretPlace struct{ what, location, content, problem string }

func (p SecretPlaces) list(swaps string) (list []secretPlace) {
	disks := slices.Clone(p.Disks)
	for _, name := range slices.Sorted(maps.Keys(p.Pools)) {
		location := strings.TrimPrefix(p.Pools[name], "dir:")
		disks = slices.DeleteFunc(disks, func(path string) bool { return strings.HasPrefix(path+"/", location+"/") })
		if name == specs.LocalPool {
			list = slices.Insert(list, 0, secretPlace{"the state directory", location, "the cluster's keys, the backup keys and guests' disks", ""})
		} else {
			list = append(list, secretPlace{"pool " + name + " at", location, "guests' disks", p.Problems[name]})
		}
	}
	for _, path := range disks {
		list = append(list, secretPlace{"the disk", path, "a guest's data", ""})
	}
	list = append(list, secretPlace{"the runtime directory", p.RuntimeDir, "cloud-init seeds and Ceph keys", ""},
		secretPlace{"the config file", p.ConfigFile, "the credentials for fencing and notifications", ""})
	for line := range strings.Lines(swaps) {
		if strings.HasPrefix(line, "/") {
			list = append(list, secretPlace{"swap on", strings.ReplaceAll(strings.Fields(line)[0], `\040`, " "), "keys and guests' memory", ""})
		}
	}
	return slices.DeleteFunc(list, func(place secretPlace) bool { return place.location == "" })
}

// CheckEncryption reports for each of the places, and for swap, whether a thief of the host's drives can read it.
func CheckEncryption(ctx context.Context, places SecretPlaces) []Finding {
	ctx, cancel := context.WithTimeout(ctx, encryptionTimeout)
	defer cancel()
	list := places.list(attribute("/proc", "swaps"))
	if attribute("/sys/kernel", "kexec_crash_loaded") == "1" {
		list = append(list, secretPlace{"kdump's default directory", "/var/crash", "the host's memory after a kernel crash", ""})
	}
	findings := make([]Finding, len(list))
	var checks sync.WaitGroup
	for i, place := range list {
		checks.Go(func() {
			findings[i] = place.finding(disk.WithinDeadline(ctx, "the storage of "+place.location, func() (cover, error) {
				if place.problem != "" { // its path may lead to the file system below a mount point
					return "", errors.New(place.problem)
				}
				return sysfs("/sys").coverOf(place.location)
			}))
		})
	}
	checks.Wait()
	return findings
}

func (p secretPlace) finding(c cover, err error) Finding {
	name := p.what + " " + p.location
	switch {
	case err != nil:
		return Finding{GradeWarning, encryptionSubject, "not tested for " + name + ": " + oneLine(err), "check it yourself, because it holds " + p.content}
	case c == uncovered:
		return Finding{GradeWarning, encryptionSubject, name + " " + string(c), "a thief can read " + p.content + "; see " + encryptionGuide}
	}
	return Finding{GradeOK, encryptionSubject, name + " " + string(c), ""}
}

// IsEncrypted reports whether a path, or the location of a pool that is no directory, is known to be encrypted. It may block on
// dead storage.
func IsEncrypted(location string) bool {
	c, err := sysfs("/sys").coverOf(location)
	return err == nil && (c == byDMCrypt || c == byFscrypt)
}

// coverOf examines a path, or the location of a pool that is no directory.
func (s sysfs) coverOf(location string) (cover, error) {
	if pool, isThin := strings.CutPrefix(location, "lvmthin:"); isThin {
		return coverOfDevices(s.thinPoolData(pool)...)
	}
	if strings.HasPrefix(location, "rbd:") {
		return "", errors.New("only the Ceph cluster knows")
	}
	if point := disk.MissingFstabMount(location + "/"); point != "" {
		return "", fmt.Errorf("%s is not mounted", point)
	}
	path, _ := mounts.Resolve(location)
	var stat unix.Stat_t
	table, err := mounts.Read()
	if err = errors.Join(err, unix.Stat(path, &stat)); err != nil {
		return "", err
	}
	switch mount := table.Holding(path); {
	case stat.Mode&unix.S_IFMT == unix.S_IFBLK:
		return coverOfDevices(s.device(stat.Rdev))
	case strings.HasPrefix(path+"/", "/dev/") && mount.Mountpoint == "/dev":
		return coverOfDevices()
	case mounts.HasFscrypt(path):
		return byFscrypt, nil
	case mount.FSType == "tmpfs" || mount.FSType == "ramfs":
		return inMemory, nil
	case mount.FSType == "btrfs":
		source, _ := mounts.Resolve(mount.Source)
		return coverOfDevices(s.btrfsDevices(filepath.Base(source))...)
	case unix.Major(stat.Dev) == 0:
		return "", fmt.Errorf("vmctl cannot see the drives below %s", mount.FSType)
	}
	return coverOfDevices(s.device(stat.Dev))
}

func coverOfDevices(devices ...string) (cover, error) {
	if len(devices) == 0 {
		return "", errors.New("its device is not active")
	}
	if _, err := os.Stat(devices[0]); err != nil {
		return "", err
	}
	isZram, writeback := len(devices) == 1 && attribute(devices[0], "comp_algorithm") != "", attribute(devices[0], "backing_dev")
	switch {
	case isZram && (writeback == "" || writeback == "none"):
		return inMemory, nil
	case areOnDMCrypt(devices...):
		return byDMCrypt, nil
	}
	return uncovered, nil
}
