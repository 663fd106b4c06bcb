package backup

import (
	"cmp"
	"io"
	"strings"

	"vmctl/vm"
	"vmctl/vm/disk"
)

// noteChanges adds a note to the import report for each device whose address or model differs from
// the source guest's.
func (c *importJob) noteChanges() {
	spec := c.spec()
	position := map[string]int{}
	for i, d := range spec.Disks {
		position[d.Bus]++
		was := c.guest.Disks[i]
		if was.Bus != "" && (was.Bus != d.Bus || c.hasMerged(spec, d.Bus)) {
			slot := cmp.Or(was.Slot, was.Bus)
			if !strings.HasPrefix(slot, was.Bus) {
				slot += " (" + was.Bus + ")"
			}
			c.note("%s was on %.60s, and is %s disk %d here (%s in Linux)", d.Name, slot, d.Bus, position[d.Bus], linuxName(d.Bus, position[d.Bus]))
		}
	}
	if len(spec.Boot) > 0 {
		c.note("it boots from %s", spec.Boot[0])
	}
	for i, n := range spec.NICs {
		defaultModel := vm.ModelVirtio
		if spec.OS == vm.OSWindows {
			defaultModel = vm.ModelE1000E
		}
		if was, is := c.guest.NICs[i].Model, cmp.Or(n.Model, defaultModel); was != "" && was != is {
			c.note("NIC %d had model %.40s, and is %s here", i+1, was, is)
		}
	}
	if c.guest.UUID != "" && !strings.EqualFold(c.guest.UUID, spec.UUID) {
		c.note("it gets a new UUID, because %.40q is invalid or belongs to another guest", c.guest.UUID)
	}
}

// hasMerged reports whether bus has disks that were on a different bus in the source guest.
func (c *importJob) hasMerged(spec vm.Spec, bus string) bool {
	for i, d := range spec.Disks {
		if d.Bus == bus && c.guest.Disks[i].Bus != bus {
			return true
		}
	}
	return false
}

// linuxName returns the Linux device name of the disk at a 1-based position on a bus.
func linuxName(bus string, position int) (letters string) {
	for ; position > 0; position = (position - 1) / 26 {
		letters = string(rune('a'+(position-1)%26)) + letters
	}
	if bus == vm.BusVirtio {
		return "/dev/vd" + letters
	}
	return "/dev/sd" + letters
}

// hasQcow2Magic reports whether a raw disk starts with the qcow2 magic number.
func hasQcow2Magic(source disk.SourceImage) bool {
	magic := make([]byte, 4)
	err := source.WithReader(func(r *io.SectionReader) error {
		_, err := r.ReadAt(magic, 0)
		return err
	})
	return err == nil && string(magic) == "QFI\xfb"
}
