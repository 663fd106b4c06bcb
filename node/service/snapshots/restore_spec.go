package snapshots

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// withPresentNetwork returns a snapshot's spec in which each NIC is connected and restricted as it is now, or removed if the
// guest has lost it. Saved memory fits only the NICs that it was taken with; stuck lists those that stay as they were for that reason.
func withPresentNetwork(then, now specs.Spec, resumes bool) (_ specs.Spec, stuck []int) {
	nics, successors := slices.Clone(then.NICs), then.NICSuccessors(now)
	for i, device := range then.NICs {
		at := successors[i]
		if at < 0 && resumes {
			stuck = append(stuck, i)
		}
		if at < 0 {
			continue
		}

		nic := now.NICs[at]
		isSameType := nic.Type == device.Type
		if resumes && !isSameType {
			stuck = append(stuck, i)
			continue
		}

		// Only what the guest sees comes from the snapshot, so that every other setting stays, including any future one.
		nic.MAC = device.MAC
		nic.Model = device.Model
		nic.Slot = device.Slot
		nic.Removable = device.Removable && isSameType
		nics[i] = nic
	}

	then.NICs = nics
	for i, at := range slices.Backward(successors) {
		if at < 0 && !resumes {
			then = specs.EditNICs(then, i)
		}
	}
	return then, stuck
}

// stuckNICError refuses to resume memory that needs a NIC which is walled in or removed by now.
func stuckNICError(attempt, snapshotName string, then specs.Spec, nic int) *api.Error {
	n := then.NICs[nic]
	return api.Errorf(api.Unsafe, "%s: the memory of snapshot %s needs nic %d to be on %s again, without the present settings",
		attempt, snapshotName, nic, cmp.Or(n.Network, n.Bridge, n.Tap, "user networking"))
}

// withPresentWalls gives a snapshot from which a guest is cloned the networks, rules and logins that its original has now, if that exists.
func (c *Cloner) withPresentWalls(snap snapshot.Snapshot, resumes bool) (_ specs.Spec, stuck []int) {
	original := c.Guests.Get(snap.VM)
	if original == nil || original.IsRemoved() {
		return snap.Spec, nil
	}

	now := original.Spec()
	spec, stuck := withPresentNetwork(snap.Spec, now, resumes)
	spec.CloudInit = restoredCloudInit(spec, now, resumes)
	return spec.WithFirewallOf(now), stuck
}

// withPresentSettings keeps every setting that is no part of the hardware, including any future one.
func withPresentSettings(then, now specs.Spec, resumes bool) specs.Spec {
	restored := then
	for _, key := range specs.ChangedKeys(then, now) {
		if !records.HardwareDiffers(then, then.WithKeysOf(now, key)) {
			restored = restored.WithKeysOf(now, key)
		}
	}

	restored.CloudInit = restoredCloudInit(then, now, resumes)
	return restored.WithFirewallOf(now)
}

// restoredCloudInit keeps the present settings, so that a replaced key or password does not return. Addresses belong to the
// networks, which stay too. They come from the snapshot when its memory uses them, so that the check for duplicates sees them,
// or when a user's network configuration names other NICs than the snapshot's.
func restoredCloudInit(then, now specs.Spec, resumes bool) *cloudinit.CloudInit {
	if then.CloudInit == nil || now.CloudInit == nil { // the seed disk is hardware
		return then.CloudInit
	}

	successors := then.NICSuccessors(now)
	restored := now.CloudInit.ForNICs(successors).Clone()
	for i, at := range successors {
		if at < 0 {
			restored = restored.WithAddressesOf(i, then.CloudInit, i)
		}
	}

	hasSameNICs := slices.EqualFunc(then.NICs, now.NICs, func(a, b specs.NIC) bool { return strings.EqualFold(a.MAC, b.MAC) })
	if (resumes && hasFormerAddresses(then.CloudInit, restored)) || (!hasSameNICs && now.CloudInit.NetworkConfig != "") {
		restored.IP = then.CloudInit.IP
		restored.Gateway = then.CloudInit.Gateway
		restored.DNS = then.CloudInit.DNS
		restored.NetworkConfig = then.CloudInit.NetworkConfig
	}
	return restored
}

// describeChanges names each difference between a guest and what a restore makes of it.
func describeChanges(now, restored specs.Spec, leaving []specs.Disk) (changes []string) {
	describe := func(prefix string, from, to any) {
		for _, d := range specs.Differences(from, to) {
			changes = append(changes, fmt.Sprintf("%s%s becomes %.80s (now %.80s)", prefix, d.Field, cmp.Or(d.To, "unset"), cmp.Or(d.From, "unset")))
		}
	}

	for _, d := range leaving {
		changes = append(changes, "disk "+d.Name+" is removed")
	}
	for _, d := range restored.Disks {
		at := slices.IndexFunc(now.Disks, func(o specs.Disk) bool { return o.Name == d.Name })
		switch {
		case at < 0:
			changes = append(changes, "disk "+d.Name+" is added")
		case slices.Contains(leaving, now.Disks[at]):
			changes = append(changes, "another disk named "+d.Name+" is added")
		default:
			describe("disk "+d.Name+": ", now.Disks[at], d)
		}
	}

	staying := restored.NICSuccessors(now)
	for i, nic := range restored.NICs {
		at := staying[i]
		if at < 0 {
			changes = append(changes, fmt.Sprintf("NIC %s is added on %s", nic.MAC, cmp.Or(nic.Network, nic.Bridge, nic.Tap, "user networking")))
		} else {
			describe(fmt.Sprintf("nic %d: ", at), now.NICs[at], nic)
		}
	}
	for i, nic := range now.NICs {
		if !slices.Contains(staying, i) {
			changes = append(changes, "NIC "+nic.MAC+" is removed")
		}
	}

	for _, a := range now.Attachments {
		if !slices.Contains(restored.Attachments, a) {
			changes = append(changes, a.Name+" is detached")
		}
	}
	for _, a := range restored.Attachments {
		if !slices.Contains(now.Attachments, a) {
			changes = append(changes, a.Name+" is attached")
		}
	}

	now.Attachments, restored.Attachments = nil, nil
	now.Disks, now.NICs = nil, nil
	restored.Disks, restored.NICs = nil, nil
	describe("", now, restored)
	return changes
}

// restoredSpec returns a guest's spec after a restore. The hardware comes from the snapshot, while
// the name, protection and other management settings keep their current values.
func restoredSpec(current, spec specs.Spec) specs.Spec {
	spec = records.WithSettingsOf(spec, current)
	// The guest keeps its devices, because those of the snapshot may belong to other guests by now.
	spec.Devices = current.WithPortsOf(spec).Devices
	spec.Disks = slices.Clone(spec.Disks)
	for i, d := range spec.Disks { // a disk is restored to where it is now
		var now specs.Disk
		if at := slices.IndexFunc(current.Disks, func(o specs.Disk) bool { return o.Name == d.Name }); at >= 0 {
			now = current.Disks[at]
		}
		if d.IsShared() || now.IsShared() {
			d.Pool, d.ReplicaPool, d.Volume, d.Format = now.Pool, now.ReplicaPool, now.Volume, specs.FormatRaw
			if d.Path != "" {
				d.Path, d.Size = "", now.Size
			}
			spec.Disks[i] = d
		}
	}
	spec.CDROMs = specs.WithoutCDMedia(spec.CDROMs)
	copy(spec.CDROMs, current.CDROMs) // keep the CDs that are inserted now, because snapshots do not include CD images
	return spec
}
