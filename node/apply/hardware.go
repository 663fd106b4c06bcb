package apply

import (
	"cmp"
	"context"
	"slices"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

// patchFor returns the patch that gives an existing guest the settings of its document, except for its disks. The
// API replaces lists, so each list keeps the items and values that the document does not mention.
func (p *planner) patchFor(d *guestDocument, current specs.Spec) fields {
	patch, stored := overlay(d.fields, nil), toFields(current.WithExplicitPermissions())
	for _, key := range []string{"disks", "kernel", "initrd"} {
		delete(patch, key)
	}
	for _, key := range []string{"cpu", "accel", "machine"} {
		if patch[key] == "auto" { // the choice must not follow the host that runs the guest today
			delete(patch, key)
		}
	}
	if repeatsCPU(patch, current) {
		delete(patch, "cpu")
	}
	for key, merge := range map[string]func(existing, wanted []fields) []fields{
		"nics": func(existing, wanted []fields) []fields {
			return p.mergeNICs(d.Header, current, patch, existing, wanted)
		},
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

// repeatsCPU reports whether a patch asks for the CPU that the guest has. The agent would choose its flags anew, for today's hosts.
func repeatsCPU(patch fields, current specs.Spec) bool {
	keeps := func(key, value string) bool { return patch[key] == nil || patch[key] == value }
	requested, _ := patch["cpu"].(string)
	return requested != "" && keeps("accel", current.Accel) && keeps("os", current.OS) && current.HasCPUChosenFor(requested)
}

// ambiguousEdit is the refusal of a list whose entries could stand for several things.
const ambiguousEdit = "its %s seem to be both changed and added, removed or reordered, so it is unclear which is which; " +
	"each needs its %s, as `vmctl vm show` prints it"

// reorderAddresses moves the addresses of cloud-init, which follow the file's order of NICs, to the guest's order.
func reorderAddresses(patch fields, current specs.Spec, matches []int) {
	cloudInit, _ := patch["cloud_init"].(fields)
	given, _ := cloudInit["ip"].([]any)
	if len(given) == 0 || len(given) > len(matches) { // the agent refuses too many
		return
	}
	addresses := make([]string, len(current.NICs))
	if current.CloudInit != nil { // a NIC that the file does not list keeps its address
		copy(addresses, current.CloudInit.IP)
	}
	for entry, item := range matches {
		address := ""
		if entry < len(given) {
			address, _ = given[entry].(string)
		}
		if item == isNew {
			addresses = append(addresses, address)
		} else {
			addresses[item] = address
		}
	}
	for len(addresses) > len(given) && addresses[len(addresses)-1] == "" {
		addresses = addresses[:len(addresses)-1]
	}
	patch["cloud_init"] = overlay(cloudInit, fields{"ip": addresses})
}

// renumberRules is like reorderAddresses for the rules that name a NIC. The guest has count NICs.
func renumberRules(patch fields, count int, matches []int) {
	entries := slices.Repeat([]int{-1}, count) // the file's entry for each of the guest's NICs
	for entry, item := range matches {
		if item == isNew {
			entries = append(entries, entry)
		} else {
			entries[item] = entry
		}
	}

	for _, key := range []string{"allow_in", "allow_out"} {
		given, _ := patch[key].([]any)
		rules := slices.Clone(given)
		for i, item := range rules {
			text, _ := item.(string)
			if rule, err := specs.ParseRule(text); err == nil && rule.NIC != specs.EveryNIC && slices.Contains(entries, rule.NIC) {
				rule.NIC = slices.Index(entries, rule.NIC)
				rules[i] = rule.String()
			}
		}
		if len(rules) > 0 {
			patch[key] = rules
		}
	}
}

func (p *planner) mergeNICs(h Header, spec specs.Spec, patch fields, existing, wanted []fields) []fields {
	matches, ok := matchNICs(existing, wanted)
	if !ok {
		p.refuse(h, ambiguousEdit, "NICs", "mac")
		return existing
	}
	reorderAddresses(patch, spec, matches)
	renumberRules(patch, len(existing), matches)
	for _, nic := range existing {
		for _, key := range []string{"trunk", "dhcp_server", "any_address", "host_access"} {
			delete(nic, key) // the agent keeps those that still apply
		}
	}

	for n, i := range matches {
		nic := wanted[n]
		if i < 0 {
			spec = specs.EditNICs(spec, -1, specs.NIC{Removable: spec.HasHotplug() && (nic["bridge"] != nil || nic["network"] != nil)})
			existing = append(existing, overlay(toFields(spec.NICs[len(spec.NICs)-1]), nic))
			continue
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

// diskChanges adds and enlarges disks. A change has a Reason if it needs a restart. pending are the disks that the next start adds.
func (p *planner) diskChanges(ctx context.Context, d *guestDocument, v api.VM, current specs.Spec,
	pending []specs.Disk,
) (changes []Change, added []specs.Disk) {
	listed, documented := map[string]bool{}, objects(d.fields["disks"])
	known := slices.Concat(current.Disks, pending)
	matches, ok := matchDisks(known, d.Disks, v.Disks)
	if !ok {
		p.refuse(d.Header, ambiguousEdit, "disks", "name")
		return nil, nil
	}
	for i, wanted := range d.Disks {
		at, name := matches[i], cmp.Or(wanted.Name, current.FreeDiskName(slices.Concat(pending, added, d.Disks)...))
		if at != isNew {
			name = known[at].Name
		} else if wanted.Name == "" && slices.Max(matches[i:]) != isNew {
			p.warn(d.Header, "its new disk comes after the others; write `name: %s` into its entry, so that later edits cannot be mistaken", name)
		}
		if listed[name] {
			p.refuse(d.Header, "disk %s is listed twice", name)
		}
		listed[name], wanted.Name = true, name
		if at == isNew || at >= len(current.Disks) {
			if added = append(added, wanted); at == isNew || !p.Pending || wanted.Size != known[at].Size || diskDistance(wanted, known[at]) > 0 {
				changes = append(changes, p.newDisk(ctx, d, v, current, overlay(documented[i], fields{"name": name})))
			}
			continue
		}
		existing := current.Disks[at]
		p.checkFixedDiskSettings(d.Header, v, wanted, existing)
		switch size := existing.Size; {
		case wanted.Size == 0 || wanted.Size == size:
		case wanted.Size < size:
			p.warn(d.Header, "disk %s keeps its size of %v, because a disk cannot shrink", name, size)
		default:
			if _, err := (specs.DiskResize{Size: wanted.Size}).TargetSize(int64(size)); err != nil {
				p.refuse(d.Header, "disk %s: %v", name, err)
			}
			differences := []Difference{{Field: "disks." + name + ".size", From: size.String(), To: wanted.Size.String()}}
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
	return changes, added
}

func (p *planner) newDisk(ctx context.Context, d *guestDocument, v api.VM, current specs.Spec, disk fields) Change {
	// The preview of a guest that does not exist validates the disk and its image on the owner.
	scratch := "new-disk-" + v.UUID
	owner, err := p.agent.OnNode(ctx, v.Owner)
	if err == nil {
		protection := fields{"level": cmp.Or(d.Protection.Level, current.Protection.Level)} // the partner must know a protected disk's settings
		disks := []fields{p.previewDisk(d.Header, disk)}
		_, err = owner.Preview(ctx, scratch, fields{"name": d.Name, "protection": protection, "firmware": specs.FirmwareBIOS, "disks": disks})
	}
	if !p.accepted(d.Header, err) {
		return Change{}
	}
	change := Change{Differences: specs.Differences(nil, fields{"disks": fields{disk["name"].(string): disk}}), run: sequence(
		func(ctx context.Context) ([]string, error) { return downloadImage(ctx, owner, disk) },
		func(ctx context.Context) ([]string, error) {
			add := api.DeviceClient{Client: p.agent}.Add
			if p.Pending {
				add = api.DeviceClient{Client: p.agent}.AddOrDefer
			}
			added, err := add(ctx, v.UUID, "disks", disk)
			return added.Warnings, err
		})}
	if v.Run && (!current.HasHotplug() || disk["bus"] == specs.BusSATA) {
		change.Reason = "a disk can be hot-plugged only with hotplug and bus virtio"
	}
	return change
}
