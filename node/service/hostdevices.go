package service

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/hostdev"
)

const maxHostDevices = 256

// HostDeviceService manages the mappings of host devices. It implements api.HostDeviceManager.
type HostDeviceService struct {
	Commands *GuestCommands
}

func (c *GuestCommands) deviceMappings() records.Settings[records.HostDevice] {
	return records.Settings[records.HostDevice]{DB: c.DB, Kind: "device", NotifyPeer: c.RecordSyncer.TriggerSync}
}

// LocateDevice returns where this host has the named device.
func (c *GuestCommands) LocateDevice(name string) (hostdev.Location, error) {
	all, err := c.deviceMappings().All()
	location := all[name].On[c.Node]
	if err != nil || location == "" {
		return hostdev.Location{}, cmp.Or(err, fmt.Errorf("node %s has no mapping for it; see `vmctl device add --help`", c.Node))
	}
	return hostdev.Parse(location)
}

// deviceUser returns the name of the guest that has a device, or "". It ignores the guest exceptUUID.
func (c *GuestCommands) deviceUser(name, exceptUUID string) string {
	specs := c.Provisioning.Specs()
	for _, g := range c.Guests.List() {
		specs = append(specs, g.Spec())
	}
	for _, spec := range specs {
		if spec.UUID != exceptUUID && slices.ContainsFunc(spec.Devices, func(d vm.Device) bool { return d.Name == name }) {
			return spec.Name
		}
	}
	return ""
}

// checkDeviceAvailable returns the type of a device, or why the guest cannot have it.
func (c *GuestCommands) checkDeviceAvailable(spec vm.Spec, d vm.Device) (hostdev.Type, *api.Error) {
	all, err := c.deviceMappings().All()
	if err != nil {
		return "", api.AsError(err)
	}
	mapping, mapped := all[d.Name]
	switch user := c.deviceUser(d.Name, spec.UUID); {
	case !mapped:
		return "", api.Errorf(api.NotFound, "no device is named %q", d.Name).WithHint("`vmctl device ls` lists them, and `vmctl device add` maps a new one.")
	case d.Type != "" && d.Type != mapping.Type:
		return "", api.Errorf(api.Usage, "device %s has the type %s, not %s", d.Name, mapping.Type, d.Type)
	case user != "":
		return "", api.Errorf(api.Conflict, "device %s belongs to guest %s", d.Name, user).WithHint("Remove it there with `vmctl vm set %s --remove-device %s`.", user, d.Name)
	}
	return mapping.Type, c.checkIOMMUGroup(spec.Name, d.Name, mapping.On[c.Node], all)
}

// resolveDevices fills in the types of a spec's devices. It fails for a device that old does not have and that
// is unknown or belongs to another guest.
func (c *GuestCommands) resolveDevices(spec, old vm.Spec) (vm.Spec, error) {
	spec.Devices = slices.Clone(spec.Devices)
	for i, d := range spec.Devices {
		if d.Name == "" {
			continue
		}
		var refusal *api.Error
		if had := slices.IndexFunc(old.Devices, func(o vm.Device) bool { return o.Name == d.Name }); had >= 0 {
			spec.Devices[i].Type = old.Devices[had].Type
		} else if spec.Devices[i].Type, refusal = c.checkDeviceAvailable(spec, d); refusal != nil {
			return spec, refusal
		}
	}
	return spec, nil
}

// dropUnavailableDevices leaves a restored guest an empty port for each device that it cannot have here.
func (c *GuestCommands) dropUnavailableDevices(spec vm.Spec) (_ vm.Spec, warnings []string) {
	devices := spec.Devices
	spec.Devices = nil
	for _, d := range devices {
		if _, refusal := c.checkDeviceAvailable(spec, d); d.Name != "" && refusal != nil {
			warnings = append(warnings, fmt.Sprintf("%s lacks one of its devices: %s", spec.Name, refusal.Message))
			if d = (vm.Device{Type: d.Type}); d.Type == hostdev.PCI {
				continue
			}
		}
		spec.Devices = append(spec.Devices, d)
	}
	return spec, warnings
}

// viewDevices describes a guest's devices. attached is nil unless the guest runs on this node.
func viewDevices(spec vm.Spec, attached *map[string]error) (list []api.GuestDevice) {
	for _, d := range spec.Devices {
		view := api.GuestDevice{Name: d.Name, Type: string(d.Type), Required: d.Required}
		if attached != nil {
			problem, known := (*attached)[d.Name]
			if view.Attached = known && problem == nil; problem != nil {
				view.Problem = events.JoinLines(problem.Error())
			}
		}
		if d.Name != "" {
			list = append(list, view)
		}
	}
	return list
}

// callPeer calls another node's agent, and fails at once if that node is unreachable.
func callPeer[T any](ctx context.Context, c *GuestCommands, node string, call func(*api.Client, context.Context) (T, error)) (result T, err error) {
	if !c.Core.IsReachable(node) {
		return result, api.Errorf(api.Unreachable, "node %s does not answer", node)
	}
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()
	return call(c.PeerClient(node), ctx)
}

func (s HostDeviceService) find(location string) (hostdev.Device, error) {
	parsed, err := hostdev.Parse(location)
	if err != nil {
		return hostdev.Device{}, err
	}
	return s.Commands.DeviceHost.Find(parsed)
}

func (s HostDeviceService) view(name string, stored records.HostDevice) api.HostDevice {
	view := api.HostDevice{Name: name, Type: string(stored.Type), VM: s.Commands.deviceUser(name, "")}
	for _, node := range slices.Sorted(maps.Keys(stored.On)) {
		view.Mappings = append(view.Mappings, api.DeviceMapping{Node: node, Location: stored.On[node]})
	}
	return view
}

// ListDevices lists the mappings and whether their hardware is present.
func (s HostDeviceService) ListDevices(ctx context.Context, localOnly bool) ([]api.HostDevice, error) {
	c := s.Commands
	all, err := c.deviceMappings().All()
	peerProblems := map[[2]string]string{}
	for _, peer := range c.Members.Peers() {
		if localOnly || len(all) == 0 {
			break
		}
		devices, _ := callPeer(ctx, c, peer, (*api.Client).HostDevices) // a failure shows as a problem below
		for _, d := range devices {
			for _, m := range d.Mappings {
				if m.Node == peer {
					peerProblems[[2]string{d.Name, m.Node}] = m.Problem
				}
			}
		}
	}
	list := []api.HostDevice{}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		view := s.view(name, all[name])
		for i, m := range view.Mappings {
			if m.Node == c.Node {
				if _, err := s.find(m.Location); err != nil {
					view.Mappings[i].Problem = err.Error()
				}
			} else if problem, reported := peerProblems[[2]string{name, m.Node}]; reported {
				view.Mappings[i].Problem = problem
			} else {
				view.Mappings[i].Problem = "the node does not answer"
			}
		}
		list = append(list, view)
	}
	return list, err
}

// nameOf returns the name that this node maps to the hardware of d, or "".
func (s HostDeviceService) nameOf(d hostdev.Device, all map[string]records.HostDevice) string {
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if other, _ := s.find(all[name].On[s.Commands.Node]); other.Location == d.Location || other.Overlaps(d) {
			return name
		}
	}
	return ""
}

// ScanDevices lists the hardware that is plugged in.
func (s HostDeviceService) ScanDevices(ctx context.Context, localOnly bool) (api.DeviceScan, error) {
	c := s.Commands
	all, err := c.deviceMappings().All()
	scan := api.DeviceScan{Devices: []api.DeviceMapping{}}
	for _, d := range s.Commands.DeviceHost.Scan() {
		sameType := maps.Clone(all)
		maps.DeleteFunc(sameType, func(_ string, m records.HostDevice) bool { return m.Type != d.Location.Type })
		scan.Devices = append(scan.Devices, api.DeviceMapping{Node: c.Node, Location: d.Location.String(), Description: d.Description, Device: s.nameOf(d, sameType), Problem: d.Problem})
	}
	for _, peer := range c.Members.Peers() {
		if localOnly {
			break
		}
		more, err := callPeer(ctx, c, peer, (*api.Client).ScanDevices)
		if scan.Devices = append(scan.Devices, more.Devices...); err != nil {
			scan.Warnings = append(scan.Warnings, fmt.Sprintf("the devices of node %s are not listed: %v", peer, err))
		}
	}
	return scan, err
}

// AddDevice adds or changes a mapping, after each of its nodes has found the hardware.
func (s HostDeviceService) AddDevice(ctx context.Context, options api.HostDeviceOptions, localOnly bool) (api.HostDevice, error) {
	c := s.Commands
	all, err := c.deviceMappings().All()
	if err != nil {
		return api.HostDevice{}, err
	}
	old := all[options.Name]
	if delete(all, options.Name); len(all) >= maxHostDevices {
		return api.HostDevice{}, api.Errorf(api.Conflict, "add device %s: the limit of %d devices is reached", options.Name, maxHostDevices)
	}
	device, err := s.merged(old, options)
	if err != nil {
		return api.HostDevice{}, err
	}
	view := s.view(options.Name, device)
	if view.VM != "" && old.Type != "" && old.Type != device.Type {
		return view, api.Errorf(api.Conflict, "change device %s: guest %s has it as a %s device", options.Name, view.VM, old.Type).
			WithHint("First run `vmctl vm set %s --remove-device %s`.", view.VM, options.Name)
	}
	for i, m := range view.Mappings {
		switch err = nil; {
		case m.Location == old.On[m.Node]:
		case m.Node == c.Node:
			inUse := slices.Contains(slices.Collect(maps.Values(old.On)), m.Location)
			err = s.checkLocal(ctx, options.Name, m.Location, inUse, all)
		case !localOnly:
			_, err = callPeer(ctx, c, m.Node, func(peer *api.Client, ctx context.Context) (api.HostDevice, error) {
				return peer.AddHostDevice(ctx, api.HostDeviceOptions{Name: options.Name, On: options.On, DryRun: true})
			})
		}
		if err != nil && (!options.Force || api.AsError(err).Code == api.Conflict) {
			return view, err
		} else if err != nil {
			view.Mappings[i].Problem = api.AsError(err).Message
			view.Warnings = append(view.Warnings, api.AsError(err).Message)
		}
	}
	for _, node := range append([]string{c.Node}, c.Members.Peers()...) {
		if device.On[node] == "" {
			view.Warnings = append(view.Warnings, fmt.Sprintf("node %s has no mapping for %s: a guest runs there without it, or not at all if the device is required", node, options.Name))
		}
	}
	if options.DryRun {
		return view, nil
	}
	return view, s.store(ctx, options.Name, &device, "device-added", "mapped")
}

// merged applies the requested mappings to the stored ones.
func (s HostDeviceService) merged(old records.HostDevice, options api.HostDeviceOptions) (records.HostDevice, error) {
	c := s.Commands
	device := records.HostDevice{On: map[string]string{}}
	refuse := func(format string, args ...any) (records.HostDevice, error) {
		return device, api.Errorf(api.Usage, "add device %.70q: %s", options.Name, fmt.Sprintf(format, args...))
	}
	if vm.CheckGuestName(options.Name) != nil {
		return refuse("use a name of 1 to 63 of a-z, 0-9, '-' and '.'")
	}
	maps.Copy(device.On, old.On)
	maps.Copy(device.On, options.On)
	maps.DeleteFunc(device.On, func(_, location string) bool { return location == "" })
	members, _ := c.Members.MembershipAndTLSIdentity()
	for _, node := range slices.Sorted(maps.Keys(device.On)) {
		location, err := hostdev.Parse(device.On[node])
		switch {
		case options.On[node] != "" && node != c.Node && !isMember(members, node):
			return refuse("no node is named %.70q; `vmctl status` shows the names", node)
		case err != nil:
			return refuse("%v", err)
		case device.Type != "" && device.Type != location.Type:
			return refuse("it cannot be %s on one node and %s on another, because a guest's hardware is the same on both", device.Type, location.Type)
		}
		device.Type, device.On[node] = location.Type, location.String()
	}
	if len(device.On) == 0 {
		return refuse("give its location on at least one node")
	}
	return device, nil
}

// checkLocal returns why this node cannot map a name to a location. A serial server is not contacted if a guest
// may be using it.
func (s HostDeviceService) checkLocal(ctx context.Context, name, location string, inUse bool, others map[string]records.HostDevice) error {
	found, err := s.find(location)
	if other := s.nameOf(found, others); other != "" {
		return api.Errorf(api.Conflict, "device %s on node %s: the hardware of %s is already mapped as device %s", name, s.Commands.Node, location, other)
	}
	if refusal := s.Commands.checkIOMMUGroup(s.Commands.deviceUser(name, ""), name, location, others); refusal != nil {
		return refusal
	}
	if err == nil && found.Location.TCP && !inUse {
		conn, dialErr := found.Open(ctx)
		err = cmp.Or(dialErr, conn.Close())
	}
	if err != nil {
		return api.Errorf(api.NotFound, "device %s on node %s: %v", name, s.Commands.Node, err).
			WithHint("`vmctl device scan` lists what is plugged in. --force maps a device that comes later.")
	}
	return nil
}

// RemoveDevice removes a name that no guest uses.
func (s HostDeviceService) RemoveDevice(ctx context.Context, name string) error {
	s.Commands.SyncWithPeers(ctx)
	defer s.Commands.LockAdmission()()
	if _, refusal := s.Commands.checkDeviceAvailable(vm.Spec{}, vm.Device{Name: name}); refusal != nil {
		return refusal
	}
	return s.store(ctx, name, nil, "device-removed", "removed")
}

func (s HostDeviceService) store(ctx context.Context, name string, device *records.HostDevice, eventKind, outcome string) error {
	if err := s.Commands.deviceMappings().Set(name, device); err != nil {
		return err
	}
	s.Commands.Journal.Record(events.Info, eventKind, "", "device "+name+" was "+outcome)
	s.Commands.SyncWithPeers(ctx) // the user's next command may go to the peer
	return nil
}
