package backup

import (
	"cmp"
	"io"
	"strings"

	"vmctl/vm"
	"vmctl/vm/disk"
)

// noteChanges lists the devices that the guest finds elsewhere or as another model.
func (c *coming) noteChanges() {
	spec := c.spec()
	position := map[string]int{}
	for i, d := range spec.Disks {
		position[d.Bus]++
		was := c.guest.Disks[i]
		if was.Bus != "" && (was.Bus != d.Bus || c.hasMerged(spec, d.Bus)) {
			place := cmp.Or(was.Slot, was.Bus)
			if !strings.HasPrefix(place, was.Bus) {
				place += " (" + was.Bus + ")"
			}
			c.note("%s was on %.60s, and is %s disk %d here (%s in Linux)", d.Name, place, d.Bus, position[d.Bus], linuxName(d.Bus, position[d.Bus]))
		}
	}
	if len(spec.Boot) > 0 {
		c.note("it boots from %s", spec.Boot[0])
	}
	for i, n := range spec.NICs {
		usual := vm.ModelVirtio
		if spec.OS == vm.OSWindows {
			usual = vm.ModelE1000E
		}
		if was, is := c.guest.NICs[i].Model, cmp.Or(n.Model, usual); was != "" && was != is {
			c.note("NIC %d was of model %.40s, and is %s here", i+1, was, is)
		}
	}
	if c.guest.UUID != "" && !strings.EqualFold(c.guest.UUID, spec.UUID) {
		c.note("it gets a new UUID, because %.40q is not valid or is that of another guest", c.guest.UUID)
	}
}

// hasMerged reports whether a bus has disks that were on another one.
func (c *coming) hasMerged(spec vm.Spec, bus string) bool {
	for i, d := range spec.Disks {
		if d.Bus == bus && c.guest.Disks[i].Bus != bus {
			return true
		}
	}
	return false
}

// linuxName returns the device of the disk at a position on a bus, counted from 1.
func linuxName(bus string, position int) (letters string) {
	for ; position > 0; position = (position - 1) / 26 {
		letters = string(rune('a'+(position-1)%26)) + letters
	}
	if bus == vm.BusVirtio {
		return "/dev/vd" + letters
	}
	return "/dev/sd" + letters
}

// looksLikeImage reports whether a raw disk begins with the magic of qcow2.
func looksLikeImage(source disk.Source) bool {
	magic := make([]byte, 4)
	err := source.Read(func(r *io.SectionReader) error {
		_, err := r.ReadAt(magic, 0)
		return err
	})
	return err == nil && string(magic) == "QFI\xfb"
}
