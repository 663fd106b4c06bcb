package vm

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

type plugObject = map[string]any

// hotplugDevice describes a disk, NIC or vCPU in the form that QMP needs to add or remove it.
type plugDevice struct {
	id, name  string // QEMU's device ID, and a name for messages
	removable bool
	words     plugObject
	backends  []plugObject // lowest node first
	nic       NIC
	tap       string
	queues    int // number of tap queues
}

func find(list []plugDevice, id string) *plugDevice {
	if i := slices.IndexFunc(list, func(d plugDevice) bool { return d.id == id }); i >= 0 {
		return &list[i]
	}
	return nil
}

// hotplugDevices extracts the disks, NICs and vCPUs from the spec's command line, where each device
// follows its backends.
func devicesOf(s Spec, l Layout, o Options) (list []plugDevice) {
	known := map[any]plugDevice{}
	for i, d := range s.Disks {
		known[fmt.Sprint("vd", s.DiskNumber(i))] = plugDevice{name: "disk " + d.Name, removable: d.Removable}
	}
	for i, n := range s.NICs {
		known[fmt.Sprint("net", s.NICNumber(i))] = plugDevice{name: "card " + n.MAC, removable: n.Removable, nic: n, tap: s.TapName(i), queues: s.NICQueues(i)}
	}
	for i := range s.CPUs {
		known[fmt.Sprint("cpu", i)] = plugDevice{name: fmt.Sprint("CPU ", i), removable: true}
	}
	var backends []plugObject
	line := Cmdline(s, l, Host{}, o)
	for i, flag := range line[:len(line)-1] {
		switch flag {
		case "-blockdev", "-netdev":
			backends = append(backends, plugParse(line[i+1], "type"))
		case "-device":
			words := plugParse(line[i+1], "driver")
			delete(words, "bootindex") // not in the device state, and another device may have the index
			if d, ok := known[words["id"]]; ok {
				d.id, d.words, d.backends = fmt.Sprint(words["id"]), words, backends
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
func plugParse(options, first string) plugObject {
	words := plugObject{}
	for option := range strings.SplitSeq(strings.ReplaceAll(options, ",,", "\x00"), ",") {
		key, value, ok := strings.Cut(strings.ReplaceAll(option, "\x00", ","), "=")
		switch {
		case !ok:
			words[first] = key
		case strings.HasPrefix(key, "cache."): // these match QEMU's defaults
		case key == "vhost" || key == "mq" || key == "queue_reset" || strings.Contains(key, "_uso"):
			words[key] = value == "on"
		case key == "num-queues" || key == "queues" || key == "vectors" || strings.HasSuffix(key, "-id"):
			words[key] = json.Number(value)
		default:
			words[key] = value
		}
	}
	return words
}
