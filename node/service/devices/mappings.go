package devices

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/peerapi"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/capacity"
	"vmctl/store"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// Service maps names to the hosts' devices, and gives them to guests. It implements api.HostDeviceManager.
type Service struct {
	service.Base
	db       *store.DB
	host     hostdev.Host
	capacity *capacity.Service
}

// New returns a Service.
func New(base service.Base, db *store.DB, host hostdev.Host, capacity *capacity.Service) *Service {
	return &Service{Base: base, db: db, host: host, capacity: capacity}
}

const maxHostDevices = 256

// Mappings returns the stored mappings, by name.
func (s *Service) Mappings() records.UserSettings[records.HostDevice] {
	return records.NewUserSettings[records.HostDevice](s.db, records.KindDevice, s.Peers)
}

func (s *Service) find(location string) (hostdev.Device, error) {
	parsed, err := hostdev.Parse(location)
	if err != nil {
		return hostdev.Device{}, err
	}
	return s.host.Find(parsed)
}

func (s *Service) view(name string, stored records.HostDevice) api.HostDevice {
	view := api.HostDevice{Name: name, Type: string(stored.Type), VM: s.deviceUser(name, "")}
	for _, node := range slices.Sorted(maps.Keys(stored.On)) {
		view.Mappings = append(view.Mappings, api.DeviceMapping{Node: node, Location: stored.On[node]})
	}
	return view
}

// ListDevices lists the mappings and whether their hardware is present.
func (s *Service) ListDevices(ctx context.Context, localOnly bool) ([]api.HostDevice, error) {
	all, err := s.Mappings().All()
	remoteProblems := map[[2]string]string{}
	for _, peer := range s.Peers.Names() {
		if localOnly || len(all) == 0 {
			break
		}
		devices, _ := peerapi.Call(ctx, s.Peers, peer, (*api.Client).HostDevices) // a failure shows as a problem below
		for _, d := range devices {
			for _, m := range d.Mappings {
				if m.Node == peer {
					remoteProblems[[2]string{d.Name, m.Node}] = m.Problem
				}
			}
		}
	}
	list := []api.HostDevice{}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		view := s.view(name, all[name])
		for i, m := range view.Mappings {
			if m.Node == s.Node {
				if _, err := s.find(m.Location); err != nil {
					view.Mappings[i].Problem = err.Error()
				}
			} else if problem, reported := remoteProblems[[2]string{name, m.Node}]; reported {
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
func (s *Service) nameOf(d hostdev.Device, all map[string]records.HostDevice) string {
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if other, _ := s.find(all[name].On[s.Node]); other.Location == d.Location || other.Overlaps(d) {
			return name
		}
	}
	return ""
}

// ScanDevices lists the hardware that is plugged in.
func (s *Service) ScanDevices(ctx context.Context, localOnly bool) (api.DeviceScan, error) {
	all, err := s.Mappings().All()
	scan := api.DeviceScan{Devices: []api.DeviceMapping{}}
	for _, d := range s.host.Scan() {
		sameType := maps.Clone(all)
		maps.DeleteFunc(sameType, func(_ string, m records.HostDevice) bool { return m.Type != d.Location.Type })
		scan.Devices = append(scan.Devices, api.DeviceMapping{
			Node: s.Node, Location: d.Location.String(), Description: d.Description, Device: s.nameOf(d, sameType), Problem: d.Problem,
		})
	}
	for _, peer := range s.Peers.Names() {
		if localOnly {
			break
		}
		more, err := peerapi.Call(ctx, s.Peers, peer, (*api.Client).ScanDevices)
		if scan.Devices = append(scan.Devices, more.Devices...); err != nil {
			scan.Warnings = append(scan.Warnings, fmt.Sprintf("the devices of node %s are not listed: %v", peer, err))
		}
	}
	return scan, err
}

// AddDevice adds or changes a mapping, after each of its nodes has found the hardware.
func (s *Service) AddDevice(ctx context.Context, options api.HostDeviceOptions, localOnly bool) (api.HostDevice, error) {
	all, err := s.Mappings().All()
	if err != nil {
		return api.HostDevice{}, err
	}
	old, exists := all[options.Name]
	if exists && options.IfAbsent {
		return api.HostDevice{}, api.Errorf(api.Conflict, "add device %s: a device of that name already exists", options.Name).WithField("name")
	}
	if options.IfUnchanged != nil && !maps.Equal(options.IfUnchanged, old.On) {
		return api.HostDevice{}, api.Errorf(api.Conflict, "change device %s: somebody has changed or removed it in the meantime", options.Name).
			WithHint("Nothing was done. Look at the device again.")
	}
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
			WithCause(model.CauseDeviceInUse).
			WithHint("First run `vmctl vm set %s --remove-device %s`.", view.VM, options.Name)
	}
	for i, m := range view.Mappings {
		switch err = nil; {
		case m.Location == old.On[m.Node]:
		case m.Node == s.Node:
			inUse := slices.Contains(slices.Collect(maps.Values(old.On)), m.Location)
			err = s.checkLocal(ctx, options.Name, m.Location, inUse, all)
		case !localOnly:
			_, err = peerapi.Call(ctx, s.Peers, m.Node, func(peer *api.Client, ctx context.Context) (api.HostDevice, error) {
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
	for _, node := range append([]string{s.Node}, s.Peers.Names()...) {
		if device.On[node] == "" {
			view.Warnings = append(view.Warnings,
				fmt.Sprintf("node %s has no mapping for %s: a guest runs there without it, or not at all if the device is required", node, options.Name))
		}
	}
	if options.DryRun {
		return view, nil
	}
	if err := s.Mappings().Replace(options.Name, old, &device); err != nil {
		return view, err
	}
	s.Journal.Record(events.Info, "device-added", "", "device "+options.Name+" was mapped")
	return view, nil
}

// merged applies the requested mappings to the stored ones.
func (s *Service) merged(old records.HostDevice, options api.HostDeviceOptions) (records.HostDevice, error) {
	device := records.HostDevice{On: map[string]string{}}
	refuse := func(format string, args ...any) (records.HostDevice, error) {
		return device, api.Errorf(api.Usage, "add device %.70q: %s", options.Name, fmt.Sprintf(format, args...))
	}
	if specs.CheckGuestName(options.Name) != nil {
		return refuse("use a name of 1 to 63 of a-z, 0-9, '-' and '.'")
	}
	maps.Copy(device.On, old.On)
	maps.Copy(device.On, options.On)
	maps.DeleteFunc(device.On, func(_, location string) bool { return location == "" })
	for _, node := range slices.Sorted(maps.Keys(device.On)) {
		location, err := hostdev.Parse(device.On[node])
		switch {
		case options.On[node] != "" && node != s.Node && !s.Peers.IsMember(node):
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
func (s *Service) checkLocal(ctx context.Context, name, location string, inUse bool, others map[string]records.HostDevice) error {
	found, err := s.find(location)
	if other := s.nameOf(found, others); other != "" {
		return api.Errorf(api.Conflict, "device %s on node %s: the hardware of %s is already mapped as device %s", name, s.Node, location, other)
	}
	if refusal := s.checkIOMMUGroup(s.deviceUser(name, ""), name, location, others); refusal != nil {
		return refusal
	}
	if err == nil && found.Location.TCP && !inUse {
		conn, dialErr := found.Open(ctx)
		err = cmp.Or(dialErr, conn.Close())
	}
	if err != nil {
		return api.Errorf(api.NotFound, "device %s on node %s: %v", name, s.Node, err).
			WithHint("`vmctl device scan` lists what is plugged in. --force maps a device that comes later.")
	}
	return nil
}

// RemoveDevice removes a name that no guest uses.
func (s *Service) RemoveDevice(ctx context.Context, name string) error {
	s.Peers.SyncAll(ctx)
	defer s.capacity.LockAdmission()()
	if _, refusal := s.checkDeviceAvailable(specs.Spec{}, specs.Device{Name: name}); refusal != nil {
		return refusal
	}
	if err := s.Mappings().Set(name, nil); err != nil {
		return err
	}
	s.Journal.Record(events.Info, "device-removed", "", "device "+name+" was removed")
	return nil
}
