package apply

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"strings"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func (d *Desired) removesGuest(name string) bool {
	return slices.ContainsFunc(d.guests, func(g *guestDocument) bool { return g.Name == name && g.absent() })
}

func (p *planner) planGuests(ctx context.Context, desired *Desired) error {
	existing, ambiguous := map[string]api.VM{}, map[string]bool{}
	for _, v := range p.status.VMs {
		_, ambiguous[v.Name] = existing[v.Name]
		existing[v.Name], p.guests[v.Name] = v, v
	}
	for _, d := range desired.guests {
		if p.guests[d.Name] = existing[d.Name]; d.absent() {
			delete(p.guests, d.Name)
		}
	}
	if n := len(p.guests) + len(p.status.VMs) - len(existing); n > max(admission.MaxGuests, len(p.status.VMs)) {
		p.problems.add(desired.guests[0].Header, "the site would have %d guests, and the limit is %d", n, admission.MaxGuests)
		return nil
	}
	p.checkRemovedPools(desired)
	p.checkUniqueMACs(desired)
	for _, d := range p.inStartOrder(desired.guests) {
		switch current, exists := existing[d.Name]; {
		case d.absent() && !exists:
		case ambiguous[d.Name]:
			p.refuse(d.Header, "two guests have that name; rename one by its UUID")
		case exists && d.UUID != "" && !strings.EqualFold(d.UUID, current.UUID):
			p.refuse(d.Header, "the guest of that name has another uuid, %s", current.UUID)
		case !d.absent() && !p.resolveReferences(d):
		case !exists && !p.hasSecrets(d.Header, d.fields):
		case !exists:
			p.planNewGuest(ctx, d)
		case current.State == api.StateUnknown || current.State == api.StateFrozen:
			p.add(d.Header, Change{Action: Skip, Reason: "its state is " + current.State + "; see `vmctl ha why " + d.Name + "`"})
		case d.absent() && current.Locked:
			p.refuse(d.Header, "it is locked against removal; apply `locked: false` first")
		case d.absent() && current.Run:
			p.refuse(d.Header, "it is running, and removal deletes its disks; apply `state: stopped` first")
		case d.absent():
			remove := func(ctx context.Context) ([]string, error) { return nil, p.agent.Remove(ctx, current.UUID, false) }
			p.add(d.Header, Change{Action: Remove, Reason: "with its disks", run: remove})
		default:
			p.planExistingGuest(ctx, d, current)
		}
	}
	return p.checkSite(ctx)
}

func (p *planner) checkUniqueMACs(desired *Desired) {
	users := map[string]string{}
	for _, d := range desired.guests {
		for _, nic := range objects(d.fields["nics"]) {
			if mac := macOf(nic); mac != "" && !d.absent() {
				if users[mac] != "" && !p.agent.Force {
					p.refuse(d.Header, "guest %s has the MAC address %s too", users[mac], mac)
				}
				users[mac] = d.Name
			}
		}
	}
}

func (p *planner) checkRemovedPools(desired *Desired) {
	for _, d := range desired.pools {
		for _, v := range p.status.VMs {
			usesPool := slices.ContainsFunc(v.Disks, func(f api.DiskFile) bool { return f.Pool == d.id || f.ReplicaPool == d.id })
			if d.absent() && !desired.removesGuest(v.Name) && usesPool {
				p.refuse(d.Header, "it holds a disk of %s", v.Name)
			}
		}
	}
}

// inStartOrder sorts each guest behind those that it starts after.
func (p *planner) inStartOrder(guests []*guestDocument) (sorted []*guestDocument) {
	waiting := map[string]bool{}
	for _, d := range guests {
		waiting[d.Name] = true
	}
	for rest := slices.Clone(guests); len(rest) > 0; {
		i := slices.IndexFunc(rest, func(d *guestDocument) bool {
			return !slices.ContainsFunc(d.Recovery.After, func(name string) bool { return waiting[name] })
		})
		if i < 0 {
			p.refuse(rest[0].Header, "recovery.after leads into a cycle")
			return sorted
		}
		sorted, waiting[rest[i].Name] = append(sorted, rest[i]), false
		rest = slices.Delete(rest, i, i+1)
	}
	return sorted
}

// resolveReferences checks what a guest names against the site as it will be, and fills in the devices' types.
func (p *planner) resolveReferences(d *guestDocument) (ok bool) {
	before := len(p.problems)
	devices, _ := d.fields["devices"].([]any)
	for _, item := range devices {
		entry, _ := item.(fields)
		name, _ := entry["name"].(string)
		device, mapped := p.devices[name]
		switch _, userStays := p.guests[device.VM]; {
		case name == "":
		case !mapped:
			p.refuse(d.Header, "no device is named %q", name)
		case userStays && device.VM != d.Name:
			p.refuse(d.Header, "device %s belongs to guest %s", name, device.VM)
		default:
			device.VM, entry["type"] = d.Name, device.Type
			p.devices[name] = device
		}
	}
	for _, name := range d.Recovery.After {
		if _, exists := p.guests[name]; !exists {
			p.refuse(d.Header, "recovery.after: no guest is named %q", name)
		}
	}
	if home := d.Recovery.Home; home != "" && !slices.Contains(p.nodes, home) {
		p.refuse(d.Header, "recovery.home: no node is named %q", home)
	}
	if d.Template && d.State == stateRunning {
		p.refuse(d.Header, "a template cannot run")
	}
	return len(p.problems) == before
}

func isURL(image any) bool {
	text, _ := image.(string)
	return strings.HasPrefix(text, "https://") || strings.HasPrefix(text, "http://")
}

// previewDisk checks a new disk's pools, and returns the disk without an image that has yet to be downloaded.
func (p *planner) previewDisk(h Header, disk fields) fields {
	for _, key := range []string{"pool", "replica_pool"} {
		if name, _ := disk[key].(string); name != "" && !p.pools[name] {
			p.refuse(h, "no pool is named %q", name)
		}
	}
	if isURL(disk["image"]) {
		disk = overlay(fields{"size": "1G"}, disk)
		delete(disk, "image")
	}
	return disk
}

func downloadImage(ctx context.Context, agent *api.Client, disk fields) (warnings []string, err error) {
	if !isURL(disk["image"]) {
		return nil, nil
	}
	work, err := agent.FetchImage(ctx, api.ImageOptions{URL: disk["image"].(string)}, func(api.ImageDownloadProgress) error { return nil })
	if err != nil {
		return nil, err
	}
	if disk["image"] = work.Image.Path; work.Image.Checksum == "" {
		warnings = append(warnings, work.Image.Name+" was not checked, because its server publishes no checksum for it")
	}
	return warnings, nil
}

func (p *planner) planNewGuest(ctx context.Context, d *guestDocument) {
	for _, v := range p.status.VMs {
		if strings.EqualFold(v.UUID, d.UUID) {
			p.refuse(d.Header, "guest %s has its uuid; correct the name, or remove the uuid", v.Name)
		}
	}
	node := cmp.Or(d.Recovery.Home, p.status.Node.Name)
	requested, _ := json.Marshal(d.fields)
	_, placement := p.agent.ForNewGuest(ctx, requested)
	isPlaced := d.Recovery.Home == "" && placement.Node != ""
	shownNode := node
	if isPlaced {
		node, shownNode = placement.Node, ""
	}
	disks, previewDisks := objects(d.fields["disks"]), []fields{}
	for _, disk := range disks {
		previewDisks = append(previewDisks, p.previewDisk(d.Header, disk))
	}
	var preview api.SpecPreview
	agent, err := p.agent.OnNode(ctx, node)
	if err == nil {
		preview, err = agent.Preview(ctx, d.Name, overlay(d.fields, fields{"disks": previewDisks}))
	}
	if !p.accepted(d.Header, err) {
		return
	}
	runs := d.State == stateRunning
	if preview.CannotCreate != "" {
		p.refuse(d.Header, "it cannot be created: %s", preview.CannotCreate)
	} else if runs && preview.CannotStart != "" {
		p.refuse(d.Header, "it cannot start: %s", preview.CannotStart)
	}
	p.planned = append(p.planned, plannedGuest{Guest: admission.Guest{Spec: preview.Spec, Owner: node, ShouldRun: runs}, Header: d.Header, starts: runs})
	differences := specs.Differences(fields{"name": d.Name}, d.fields)
	p.add(d.Header, Change{Action: Create, Node: shownNode, Differences: differences, run: func(ctx context.Context) (warnings []string, err error) {
		if isPlaced { // the earlier steps have changed the hosts' load
			agent, _ = p.agent.ForNewGuest(ctx, requested)
		}
		for _, disk := range disks {
			more, err := downloadImage(ctx, agent, disk)
			if warnings = append(warnings, more...); err != nil {
				return warnings, err
			}
		}
		spec, _ := json.Marshal(overlay(d.fields, fields{"disks": append([]fields{}, disks...)}))
		v, err := agent.Create(ctx, spec)
		return append(warnings, v.Warnings...), err
	}})
	if runs {
		p.add(d.Header, Change{Action: Start, run: p.act(d.Name, api.Start)})
	}
}

func (p *planner) act(guest string, verb api.LifecycleOperation) step {
	return func(ctx context.Context) ([]string, error) {
		v, err := p.agent.Act(ctx, guest, verb, p.StopTimeout)
		return v.Warnings, err
	}
}

// sequence runs steps in order until one fails.
func sequence(steps ...step) step {
	return func(ctx context.Context) (warnings []string, err error) {
		for i := 0; err == nil && i < len(steps); i++ {
			var more []string
			more, err = steps[i](ctx)
			warnings = append(warnings, more...)
		}
		return warnings, err
	}
}

func (p *planner) planExistingGuest(ctx context.Context, d *guestDocument, v api.VM) {
	unchanged, err := p.agent.Preview(ctx, v.UUID, fields{})
	if !p.accepted(d.Header, err) || unchanged.Current == nil {
		return
	}
	current := unchanged.Spec // with today's defaults, like every other preview
	p.checkFixedBootFiles(d, current)
	patch := p.patchFor(d, current)
	whole, err := p.agent.Preview(ctx, v.UUID, patch)
	if !p.accepted(d.Header, err) {
		return
	}
	stops := d.State == stateStopped && v.Run
	if stops {
		p.add(d.Header, Change{Action: Stop, run: p.act(v.UUID, api.Stop)})
	}
	if whole.Spec.Template && !stops && (v.Run || d.State == stateRunning) {
		p.refuse(d.Header, "a template cannot run; set `state: stopped`")
	}
	var pendingDisks []specs.Disk
	if next := unchanged.Next; next != nil {
		pendingDisks, next.Disks = next.Disks[len(current.Disks):], next.Disks[:len(current.Disks)]
	}
	diskChanges, addedDisks := p.diskChanges(ctx, d, v, *unchanged.Current, pendingDisks)
	changes := append(p.specChanges(ctx, d, patch, unchanged, whole, stops), diskChanges...)
	pendingDisks = slices.DeleteFunc(pendingDisks, func(disk specs.Disk) bool { return specs.Spec{Disks: addedDisks}.HasDisk(disk.Name) })
	unasked := p.unaskedPendingChanges(d.Header, patch, unchanged, whole.Spec, pendingDisks)
	if whole.Spec.Disks = slices.Concat(whole.Spec.Disks, addedDisks, pendingDisks); len(addedDisks) > 0 {
		p.checkDiskCount(d.Header, whole.Spec)
	}
	restart, whileStopped := Change{Action: NeedsRestart}, []step{p.act(v.UUID, api.Stop)}
	for _, c := range changes {
		switch {
		case len(c.Differences) == 0:
		case c.Reason == "" || stops:
			c.Action, c.Reason = Update, ""
			p.add(d.Header, c)
		case p.Pending:
			c.Action = Defer
			p.add(d.Header, c)
		default:
			restart.Differences, restart.Reason = append(restart.Differences, c.Differences...), cmp.Or(restart.Reason, c.Reason)
			whileStopped = append(whileStopped, c.run)
		}
	}
	if p.Restart && restart.Reason != "" {
		whole.MissingDevices = "" // checkSite knows the mappings that the plan adds
		if why := whole.RestartBlocker(p.agent.Force); why != "" {
			p.refuse(d.Header, "it would not start again: %s", why)
		}
		restart.Differences = append(restart.Differences, unasked...)
		restart.Action, restart.run = Restart, func(ctx context.Context) ([]string, error) {
			if err := p.checkRestart(ctx, v.UUID, patch); err != nil {
				return nil, err
			}
			warnings, err := sequence(whileStopped...)(ctx)
			more, startErr := p.act(v.UUID, api.Start)(context.WithoutCancel(ctx)) // a refused change must not leave the guest stopped
			return append(warnings, more...), errors.Join(err, startErr)
		}
	}
	if restart.Reason != "" {
		p.add(d.Header, restart)
	}
	// Run is the desired state. It stays set during a failover, so a guest that is being recovered is left alone.
	starts := d.State == stateRunning && !v.Run
	if starts && v.DR != nil && !v.DR.Here {
		starts = false
		p.warn(d.Header, "it stays stopped, because it has gone to site %s", v.DR.Site)
	}
	if starts && whole.CannotStart != "" {
		p.refuse(d.Header, "it cannot start: %s", whole.CannotStart)
	} else if starts {
		p.add(d.Header, Change{Action: Start, Differences: unasked, run: p.act(v.UUID, api.Start)})
	}
	if d.State == stateRunning && v.State == string(vm.StatePaused) && !(p.Restart && restart.Reason != "") {
		p.warn(d.Header, "it stays paused; `vmctl vm unpause %s` resumes it", d.Name)
	}
	p.planned = append(p.planned, plannedGuest{
		Guest:  admission.Guest{Spec: whole.Spec, Owner: v.Owner, ShouldRun: starts || v.Run && !stops},
		Header: d.Header, old: unchanged.Spec, starts: starts || p.Restart && restart.Reason != "",
	})
}

// specChanges returns the steps that apply a patch. A step has a Reason if it needs a restart.
func (p *planner) specChanges(ctx context.Context, d *guestDocument, patch fields, unchanged, whole api.SpecPreview, stops bool) (changes []Change) {
	current, uuid := unchanged.Spec, unchanged.Spec.UUID
	if whole.NeedsRestart != "" && !stops && !p.Restart {
		livePatch, live := p.livePart(ctx, uuid, patch, current)
		changes = append(changes, Change{Differences: specs.Differences(current, live), run: p.change(uuid, livePatch)})
		current = live
	}
	last := Change{Differences: p.differencesWithPending(patch, unchanged, current, whole.Spec), Reason: whole.NeedsRestart, run: p.change(uuid, patch)}
	if p.Pending && last.Reason != "" && len(last.Differences) > 0 && !stops && !p.agent.Force && whole.CannotRestart != "" {
		p.refuse(d.Header, "it would not start again: %s", whole.CannotRestart)
	}
	return append(changes, last)
}

func (p *planner) checkDiskCount(h Header, spec specs.Spec) {
	if n := len(spec.Disks); n > specs.MaxDisks {
		p.refuse(h, "it would have %d disks, and the limit is %d", n, specs.MaxDisks)
	}
	if n := spec.SATAPort(len(spec.Disks)) + len(spec.CDROMs); n > specs.SATAPorts {
		p.refuse(h, "it would have %d SATA disks and CD drives, and the limit is %d", n, specs.SATAPorts)
	}
}

// checkRestart repeats the plan's check just before the stop, because the earlier steps may have taken long.
func (p *planner) checkRestart(ctx context.Context, uuid string, patch fields) error {
	preview, err := p.agent.Preview(ctx, uuid, patch)
	if why := preview.RestartBlocker(p.agent.Force); err == nil && why != "" {
		return api.Errorf(api.Conflict, "it keeps running, because it would not start again: %s", why)
	}
	return err
}

func (p *planner) change(uuid string, patch fields) step {
	return func(ctx context.Context) ([]string, error) {
		text, _ := json.Marshal(patch)
		send := p.agent.Change
		if p.Pending {
			send = p.agent.ChangeOrDefer
		}
		v, err := send(ctx, uuid, text)
		return v.Warnings, err
	}
}

// livePart returns the keys of a patch that a running guest accepts, and the spec that results.
func (p *planner) livePart(ctx context.Context, uuid string, patch fields, current specs.Spec) (fields, specs.Spec) {
	live := fields{}
	for size := -1; size != len(live); { // a key may be valid only together with a later one
		size = len(live)
		for _, key := range slices.Sorted(maps.Keys(patch)) {
			if _, taken := live[key]; taken {
				continue
			}
			candidate := overlay(live, nil)
			for _, key := range specs.CoupledKeys(key) {
				if value, isGiven := patch[key]; isGiven {
					candidate[key] = value
				}
			}
			if preview, err := p.agent.Preview(ctx, uuid, candidate); err == nil && preview.NeedsRestart == "" {
				live, current = candidate, preview.Spec
			}
		}
	}
	return live, current
}
