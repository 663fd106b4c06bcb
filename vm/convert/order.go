package convert

import (
	"cmp"
	"slices"
	"strconv"
)

// mergeBuses reorders the imported disks for vmctl, which offers only virtio and SATA, so that as
// many disks as possible keep their device names in the guest. Virtio disks come first, so /dev/vda
// stays /dev/vda. The disks on the boot disk's bus come next, and then those on other buses. Disks
// on the same bus keep their relative order.
func (g *SourceGuest) mergeBuses() {
	if len(g.Disks) == 0 {
		return
	}
	rank := map[string]int{g.Disks[g.BootDisk].Bus: 1}
	rank["virtio"] = 0
	order := make([]int, len(g.Disks))
	for i, d := range g.Disks {
		if _, seen := rank[d.Bus]; !seen {
			rank[d.Bus] = 2 + i
		}
		order[i] = i
	}
	slices.SortStableFunc(order, func(a, b int) int { return rank[g.Disks[a].Bus] - rank[g.Disks[b].Bus] })
	disks := make([]Disk, len(order))
	for to, from := range order {
		disks[to] = g.Disks[from]
	}
	g.Disks, g.BootDisk = disks, slices.Index(order, g.BootDisk)
}

// bootFrom sets the boot disk. It tries the given slots, such as scsi0, in order, and picks the
// first that has a disk.
func (g *SourceGuest) bootFrom(slots ...string) {
	index := map[string]int{}
	for i, d := range g.Disks {
		index[d.Slot] = i
	}
	for _, slot := range slots {
		if i, ok := index[slot]; ok {
			g.BootDisk = i
			return
		}
	}
}

// naturalSortedKeys returns the keys in natural order, so that scsi0:10 comes after scsi0:2.
func naturalSortedKeys(values map[string]string) (keys []string) {
	sortKeys := make(map[string]string, len(values))
	for key := range values {
		keys, sortKeys[key] = append(keys, key), naturalSortKey(key)
	}
	slices.SortFunc(keys, func(a, b string) int { return cmp.Compare(sortKeys[a], sortKeys[b]) })
	return keys
}

// naturalSortKey prefixes each number in key with its length, so that longer numbers sort later.
func naturalSortKey(key string) string {
	var out []byte
	for i := 0; i < len(key); {
		end := i
		for end < len(key) && '0' <= key[end] && key[end] <= '9' {
			end++
		}
		if end == i {
			end++
		} else {
			out = strconv.AppendInt(out, int64(min(end-i, 9)), 10)
		}
		out, i = append(out, key[i:end]...), end
	}
	return string(out)
}
