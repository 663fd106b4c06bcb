package lineage

import (
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"vmctl/ha/wire"
	"vmctl/node/transport"
	"vmctl/store/mounts"
)

// Standing is what a voter knows about its own state directory. Except for Trusted, it is also the code of a refusal.
type Standing string

const (
	Trusted Standing = ""
	// Moved is a directory in a new place. It may be the only one, which the other nodes can confirm.
	Moved Standing = "moved"
	// Copied is a clone, or was restored from an older copy.
	Copied Standing = transport.CodeCopied
	// Replaced is the directory of a host that was revoked or removed, or whose name another one has taken.
	Replaced Standing = transport.CodeReplaced
)

// IsFinal reports whether only leaving the cluster ends the standing.
func (s Standing) IsFinal() bool { return s == Copied || s == Replaced }

const maxRuns = 16

// descends reports whether runs continue a run that was seen before.
func descends(runs []wire.Run, seen wire.Run) bool {
	for _, run := range runs {
		if run.ID == seen.ID {
			return run.Pulse >= seen.Pulse
		}
	}
	return seen.ID == 0 || len(runs) >= maxRuns && runs[0].Pulse > seen.Pulse
}

// Place identifies a database file and its machine. A field is empty if the host does not tell.
type Place struct {
	File string `msgpack:"file"` // its birth time, which no tool can copy
	// Inode holds the file's number and generation. They outlast a power cut on Btrfs, where the replay of the log leaves an
	// arbitrary birth time in older kernels.
	Inode   string `msgpack:"inode,omitempty"`
	Machine string `msgpack:"machine"`
	// NICs holds the permanent MAC addresses, because many mainboards of one model have the same UUID. A start sees only some:
	// it may precede a driver, and a bond or a guest may have taken a NIC. The stored place therefore has those of earlier starts too.
	NICs []string `msgpack:"nics,omitempty"`
	Boot string   `msgpack:"boot,omitempty"` // the kernel's boot ID
}

// PlaceOf returns the place of a file.
func PlaceOf(path string) (p Place) {
	var stat unix.Statx_t
	if unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_BTIME, &stat) == nil && stat.Mask&unix.STATX_BTIME != 0 && stat.Btime.Sec != 0 {
		p.File = strconv.FormatInt(stat.Btime.Sec, 10) + "." + strconv.Itoa(int(stat.Btime.Nsec))
	}
	p.Inode = mounts.InodeOf(path)
	p.Machine, p.Boot = readLine("/sys/class/dmi/id/product_uuid"), readLine("/proc/sys/kernel/random/boot_id")
	devices, _ := filepath.Glob("/sys/class/net/*/device")
	for _, device := range devices {
		if nic := filepath.Dir(device); readLine(nic+"/addr_assign_type") == "0" { // NET_ADDR_PERM
			p.NICs = append(p.NICs, readLine(nic+"/address"))
		}
	}
	return p
}

func readLine(path string) string {
	content, _ := os.ReadFile(path)
	return strings.TrimSpace(string(content))
}

func (p Place) isOtherFileThan(o Place) bool {
	return differs(p.File, o.File) && (p.Inode == "" || p.Inode != o.Inode)
}

func (p Place) isOtherMachineThan(o Place) bool {
	if p.Boot != "" && p.Boot == o.Boot {
		return false
	}
	sharesNIC := slices.ContainsFunc(p.NICs, func(nic string) bool { return slices.Contains(o.NICs, nic) })
	return differs(p.Machine, o.Machine) || len(p.NICs) > 0 && len(o.NICs) > 0 && !sharesNIC
}

// maxNICs limits the stored addresses, because some virtual functions call a random address permanent.
const maxNICs = 256

// after returns the place with the NICs that the same machine has had at earlier starts.
func (p Place) after(earlier Place) Place {
	if !p.isOtherMachineThan(earlier) {
		missing := slices.DeleteFunc(slices.Clone(earlier.NICs), func(nic string) bool { return slices.Contains(p.NICs, nic) })
		p.NICs = slices.Concat(p.NICs, missing)[:min(len(p.NICs)+len(missing), maxNICs)]
	}
	return p
}

func differs(a, b string) bool { return a != "" && b != "" && a != b }

// standingAt returns the standing of a stored state that is opened at a place.
func (r ownRecord) standingAt(now Place) Standing {
	switch isCopy := now.isOtherFileThan(r.Place); {
	case r.Standing.IsFinal():
		return r.Standing
	case isCopy && !r.Stopped: // the original may have voted and written since
		return Copied
	case isCopy || now.isOtherMachineThan(r.Place):
		return Moved
	}
	return r.Standing
}
