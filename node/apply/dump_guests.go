package apply

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"slices"

	"vmctl/node/api"
	"vmctl/node/service/backup"
	"vmctl/vm/specs"
)

func (d *dumper) addGuests(ctx context.Context) error {
	for _, name := range slices.Sorted(maps.Keys(d.guests)) {
		v, spec, err := d.readGuest(ctx, d.guests[name].UUID)
		if err != nil {
			e := api.AsError(err)
			return cmp.Or(ctx.Err(), error(api.Errorf(e.Code, "dump guest %s: %s", name, e.Message).WithHint("%s", e.Hint)))
		}
		if backup.IsTemporary(spec) {
			delete(d.guests, name)
			continue
		}

		spec = d.withDisksAsTheyAre(spec, v)
		spec = withoutBookkeeping(withExplicitDefaults(spec))
		document := guestDocument{Header: Header{Kind: kindGuest}, Spec: d.withKnownReferences(spec)}
		document.NeedsSecrets = removeSecrets(&document.Spec)
		d.add(document.Header, document, name)
	}
	return nil
}

// readGuest returns the spec of a guest's next start. With the present one, applying the dump would cancel the pending changes.
func (d *dumper) readGuest(ctx context.Context, uuid string) (v api.VM, spec specs.Spec, err error) {
	v, err = d.agent.VM(ctx, uuid)
	if err != nil {
		return v, spec, err
	}

	preview, err := d.agent.Preview(ctx, uuid, fields{})
	switch {
	case err != nil && ctx.Err() == nil && v.Spec != nil && v.Filling == nil:
		d.warn(kindGuest, v.Name, "it is written as node %s knows it: %s", v.Node, api.AsError(err).Message)
		text, _ := json.Marshal(v.Spec)
		err = json.Unmarshal(text, &spec)
		spec.Protection.Level = cmp.Or(v.Protection.Configured, spec.Protection.Level)
		return v, spec, err
	case err == nil && preview.Next != nil:
		d.warn(kindGuest, v.Name, "its file includes its pending changes, which still need a restart")
		return v, *preview.Next, nil
	}
	return v, preview.Spec, err
}

// withDisksAsTheyAre adds what a spec does not follow: the size that came with an image, and moves. Away from its home, a guest
// runs on what was its replica, so the place of its disks says nothing.
func (d *dumper) withDisksAsTheyAre(spec specs.Spec, v api.VM) specs.Spec {
	spec.Disks = slices.Clone(spec.Disks)
	for i := range spec.Disks {
		disk := &spec.Disks[i]
		at := slices.IndexFunc(v.Disks, func(f api.DiskFile) bool { return f.Name == disk.Name })
		if at < 0 || disk.Path != "" || disk.IsFirmwareOrTPM() {
			continue
		}

		file := v.Disks[at]
		if file.SizeBytes >= int64(specs.MiB) {
			disk.Size = cmp.Or(disk.Size, specs.Size(file.SizeBytes))
		}
		if v.Owner != spec.Recovery.Home || v.Node != v.Owner {
			continue
		}
		disk.Format = cmp.Or(file.Format, disk.Format)
		if file.Pool != "" && (d.hasDefaultPool || file.Pool != cmp.Or(disk.Pool, specs.LocalPool)) {
			disk.Pool = file.Pool
		}
		if file.ReplicaPool != "" && file.ReplicaPool != cmp.Or(disk.ReplicaPool, disk.Pool, specs.LocalPool) {
			disk.ReplicaPool = file.ReplicaPool
		}
	}
	return spec
}

// withExplicitDefaults states what a stored spec says by omission, where a new guest would get something else.
func withExplicitDefaults(spec specs.Spec) specs.Spec {
	for _, setting := range []**bool{&spec.Hotplug, &spec.Vhost, &spec.GenerationID, &spec.SATATrim} {
		*setting = cmp.Or(*setting, new(false))
	}
	spec.Queues = cmp.Or(spec.Queues, 1)
	spec.Virtio = cmp.Or(spec.Virtio, specs.VirtioModern)

	spec = spec.WithExplicitPermissions()
	for i, nic := range spec.NICs {
		if nic.Type == specs.NICBridge && nic.Filter == "" && len(nic.IP) == 0 {
			spec.NICs[i].Filter = specs.FilterOff
		}
	}
	return spec
}

// withoutBookkeeping removes what vmctl sets by itself, and the attached snapshots, which a new site lacks.
func withoutBookkeeping(spec specs.Spec) specs.Spec {
	spec.Attachments, spec.NoUDPOffloads = nil, false
	spec.Disks, spec.CDROMs, spec.CloudInit = slices.Clone(spec.Disks), slices.Clone(spec.CDROMs), spec.CloudInit.Clone()
	for i := range spec.Disks {
		spec.Disks[i].Volume = ""
	}
	for i := range spec.CDROMs {
		spec.CDROMs[i].Copy = ""
	}
	if spec.CloudInit != nil {
		spec.CloudInit.Revision, spec.CloudInit.Cloned = 0, false
	}
	return spec
}

// withKnownReferences removes the keys that name a removed node or guest, which apply would refuse.
func (d *dumper) withKnownReferences(spec specs.Spec) specs.Spec {
	for _, node := range []*string{&spec.Recovery.Home, &spec.Protection.ReplicaOn} {
		if *node != "" && !slices.Contains(d.nodes, *node) {
			d.warn(kindGuest, spec.Name, "its preference for the former node %s is left out", *node)
			*node = ""
		}
	}
	for _, name := range spec.Recovery.After {
		if _, exists := d.guests[name]; !exists {
			d.warn(kindGuest, spec.Name, "recovery.after is left out, because no guest is named %s", name)
			spec.Recovery.After = nil
		}
	}
	if restoredBootFile.MatchString(spec.Kernel) {
		d.warn(kindGuest, spec.Name, "a new site needs another path for its kernel, which came with a clone or restore")
	}
	return spec
}
