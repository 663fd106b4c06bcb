package vm

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"vmctl/vm/specs"
)

type hotplugArgs = map[string]any

// hotplugDevice describes a disk, NIC or vCPU in the form that QMP needs to add or remove it.
type hotplugDevice struct {
	id, name  string // QEMU's device ID, and a name for messages
	removable bool
	args      hotplugArgs
	backends  []hotplugArgs // the device's netdev or block nodes, in the order in which they must be added
	nic       specs.NIC
	tap       string
	queues    int // number of tap queues
}

func findDevice(list []hotplugDevice, id string) *hotplugDevice {
	if i := slices.IndexFunc(list, func(d hotplugDevice) bool { return d.id == id }); i >= 0 {
		return &list[i]
	}
	return nil
}

// hotplugDevices extracts the disks, NICs and vCPUs from the spec's command line, where each device
// follows its backends.
func hotplugDevices(s specs.Spec, l Layout, o StartOptions) (list []hotplugDevice) {
	known := map[any]hotplugDevice{}
	for i, d := range s.Disks {
		known[fmt.Sprint("vd", s.DiskSlotNumber(i))] = hotplugDevice{name: "disk " + d.Name, removable: d.Removable}
	}
	for i, n := range s.NICs {
		known[fmt.Sprint("net", s.NICSlotNumber(i))] = hotplugDevice{name: "NIC " + n.MAC, removable: n.Removable, nic: n, tap: s.TapName(i), queues: s.NICQueues(i)}
	}
	for i := range s.CPUs {
		known[fmt.Sprint("cpu", i)] = hotplugDevice{name: fmt.Sprint("CPU ", i), removable: true}
	}
	var backends []hotplugArgs
	line := Cmdline(s, l, Host{}, o)
	for i, flag := range line[:len(line)-1] {
		switch flag {
		case "-blockdev", "-netdev":
			backends = append(backends, parseQEMUOptions(line[i+1], "type"))
		case "-device":
			args := parseQEMUOptions(line[i+1], "driver")
			delete(args, "bootindex") // another device may have the same bootindex; omitting it does not affect the device state
			if d, ok := known[args["id"]]; ok {
				d.id, d.args, d.backends = fmt.Sprint(args["id"]), args, backends
				list = append(list, d)
			}
			backends = nil
		case "-machine":
			backends = nil
		}
	}
	return list
}

// parseQEMUOptions converts a command line option string to QMP arguments with the proper types.
// impliedKey is the key of a value that is given without one.
func parseQEMUOptions(options, impliedKey string) hotplugArgs {
	args := hotplugArgs{}
	for option := range strings.SplitSeq(strings.ReplaceAll(options, ",,", "\x00"), ",") {
		key, value, ok := strings.Cut(strings.ReplaceAll(option, "\x00", ","), "=")
		switch {
		case !ok:
			args[impliedKey] = key
		case option == "cache.direct=on":
			args["cache"] = hotplugArgs{"direct": true}
		case strings.HasPrefix(key, "cache."): // skip the other cache options, whose values are QEMU's defaults
		case key == "vhost" || key == "mq" || key == "disable-modern" || key == "queue_reset" || strings.Contains(key, "_uso"):
			args[key] = value == "on"
		case key == "num-queues" || key == "queues" || key == "vectors" || strings.HasSuffix(key, "-id"):
			args[key] = json.Number(value)
		default:
			args[key] = value
		}
	}
	return args
}
