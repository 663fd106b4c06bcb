package apply

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

// patchFor returns the patch that gives an existing guest the settings of its document, except for its disks. The
// API replaces lists, so each list keeps the items and values that the document does not mention.
func (p *planner) patchFor(d *guestDocument, current specs.Spec) fields {
	patch, stored := overlay(d.fields, nil), toFields(current)
	for _, key := range []string{"disks", "kernel", "initrd"} {
		delete(patch, key)
	}
	for _, key := range []string{"cpu", "accel"} {
		if patch[key] == "auto" { // the choice must not follow the host that runs the guest today
			delete(patch, key)
		}
	}
	for key, merge := range map[string]func(existing, wanted []fields) []fields{
		"nics":    func(existing, wanted []fields) []fields { return p.mergeNICs(d.Header, current, existing, wanted) },
		"cdroms":  mergeCDROMs,
		"devices": mergeDevices,
	} {
		if _, managed := patch[key]; !managed {
			continue
		}
		wanted := objects(patch[key])
		merged := merge(objects(stored[key]), wanted)
		patch[key] = append([]fields{}, merged...)
		if key == "devices" {
			merged = slices.DeleteFunc(merged, func(device fields) bool { return device["name"] == nil })
		}
		if extra := len(merged) - len(wanted); extra > 0 {
			p.warn(d.Header, "it keeps %d of its %s that the file does not list", extra, key)
		}
	}
	return patch
}

func macOf(nic fields) string {
	mac, _ := nic["mac"].(string)
	return strings.ToLower(mac)
}

// matchNICs returns the index of the existing NIC for each wanted one, or -1 for a new NIC. An entry with a MAC
// address matches only that address. The other entries take the remaining NICs in order.
func matchNICs(existing, wanted []fields) (indexes []int) {
	for _, nic := range wanted {
		indexes = append(indexes, slices.IndexFunc(existing, func(other fields) bool { return macOf(nic) != "" && macOf(other) == macOf(nic) }))
	}
	for i, nic := range wanted {
		for next := 0; macOf(nic) == "" && indexes[i] < 0 && next < len(existing); next++ {
			if !slices.Contains(indexes, next) {
				indexes[i] = next
			}
		}
	}
	return indexes
}

func (p *planner) mergeNICs(h Header, spec specs.Spec, existing, wanted []fields) []fields {
	for n, i := range matchNICs(existing, wanted) {
		nic := wanted[n]
		if i < 0 {
			spec = specs.EditNICs(spec, -1, specs.NIC{Removable: spec.HasHotplug() && (nic["bridge"] != nil || nic["network"] != nil)})
			existing = append(existing, overlay(toFields(spec.NICs[len(spec.NICs)-1]), nic))
			continue
		}
		if macOf(nic) == "" && len(wanted) < len(existing) && len(diff(existing[i], overlay(existing[i], nic))) > 0 {
			p.refuse(h, "the file lists fewer NICs than the guest has, so a NIC that changes needs its mac")
		}
		backend := []string{"type", "bridge", "network", "tap"}
		if slices.ContainsFunc(backend, func(key string) bool { return nic[key] != nil }) {
			for _, key := range backend {
				delete(existing[i], key)
			}
		}
		existing[i] = overlay(existing[i], nic)
	}
	return existing
}

// mergeCDROMs leaves the media alone: an installer that was ejected must not come back.
func mergeCDROMs(existing, wanted []fields) []fields {
	return append(existing, wanted[min(len(existing), len(wanted)):]...)
}

func mergeDevices(existing, wanted []fields) []fields {
	for _, device := range wanted {
		if device["name"] == nil {
			continue
		}
		if i := slices.IndexFunc(existing, func(other fields) bool { return other["name"] == device["name"] }); i >= 0 {
			existing[i] = overlay(existing[i], device)
		} else {
			existing = append(existing, device)
		}
	}
	return existing
}

// diskChanges adds and enlarges disks, which are matched by name. A change has a Reason if it needs a restart.
func (p *planner) diskChanges(ctx context.Context, d *guestDocument, v api.VM, current specs.Spec) (changes []Change) {
	listed, documented := map[string]bool{}, objects(d.fields["disks"])
	for i, wanted := range d.Disks[:min(len(d.Disks), len(documented))] {
		name := cmp.Or(wanted.Name, fmt.Sprint("disk", i))
		if listed[name] {
			p.refuse(d.Header, "disk %s is listed twice", name)
		}
		listed[name] = true
		at := slices.IndexFunc(current.Disks, func(disk specs.Disk) bool { return disk.Name == name })
		if at < 0 {
			changes = append(changes, p.newDisk(ctx, d, v, current, overlay(documented[i], fields{"name": name})))
			continue
		}
		existing := current.Disks[at]
		if wanted.Bus != "" && wanted.Bus != cmp.Or(existing.Bus, specs.BusVirtio) ||
			wanted.Pool != "" && wanted.Pool != existing.Pool ||
			wanted.Format != "" && wanted.Format != existing.Format {
			p.warn(d.Header, "disk %s keeps its bus, format and pool; see `vmctl vm set --bus` and `vmctl vm disk move`", name)
		}
		switch size := existing.Size; {
		case wanted.Size == 0 || wanted.Size == size:
		case wanted.Size < size:
			p.warn(d.Header, "disk %s keeps its size of %v, because a disk cannot shrink", name, size)
		case wanted.Name == "" && slices.ContainsFunc(current.Disks, func(disk specs.Disk) bool { return disk.Name == fmt.Sprint("disk", len(d.Disks)) }):
			p.refuse(d.Header, "the file lists fewer disks than the guest has, so a disk that grows needs its name")
		default:
			differences := []Difference{{"disks." + name + ".size", size.String(), wanted.Size.String()}}
			changes = append(changes, Change{Differences: differences, run: func(ctx context.Context) ([]string, error) {
				resized, err := p.agent.ResizeDisk(ctx, v.UUID, name, wanted.Size.String())
				return resized.Warnings, err
			}})
		}
	}
	for _, disk := range current.Disks {
		if d.fields["disks"] != nil && !listed[disk.Name] && !disk.IsFirmwareOrTPM() {
			p.warn(d.Header, "it keeps disk %s, which the file does not list", disk.Name)
		}
	}
	return changes
}

func (p *planner) newDisk(ctx context.Context, d *guestDocument, v api.VM, current specs.Spec, disk fields) Change {
	// The preview of a guest that does not exist validates the disk and its image on the owner.
	scratch := "new-disk-" + v.UUID
	owner, err := p.agent.OnNode(ctx, v.Owner)
	if err == nil {
		protection := fields{"level": cmp.Or(d.Protection.Level, current.Protection.Level)} // the partner must know a protected disk's settings
		_, err = owner.Preview(ctx, scratch, fields{"name": d.Name, "protection": protection, "disks": []fields{p.previewDisk(d.Header, disk)}})
	}
	if !p.accepted(d.Header, err) {
		return Change{}
	}
	change := Change{Differences: diff(nil, fields{"disks": fields{disk["name"].(string): disk}}), run: sequence(
		func(ctx context.Context) ([]string, error) { return downloadImage(ctx, owner, disk) },
		func(ctx context.Context) ([]string, error) {
			added, err := api.DeviceClient{Client: p.agent}.Add(ctx, v.UUID, "disks", disk)
			return added.Warnings, err
		})}
	if v.Run && (!current.HasHotplug() || disk["bus"] == specs.BusSATA) {
		change.Reason = "a disk can be hot-plugged only with hotplug and bus virtio"
	}
	return change
}
