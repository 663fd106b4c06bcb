package vm

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

type plugObject = map[string]any

// plugDevice is a disk, a card or a CPU.
type plugDevice struct {
	id, name  string // QEMU's, and for people
	removable bool
	words     plugObject
	backends  []plugObject // the lowest first
	nic       NIC
	tap       string
	queues    int // of the tap
}

func find(list []plugDevice, id string) *plugDevice {
	if i := slices.IndexFunc(list, func(d plugDevice) bool { return d.id == id }); i >= 0 {
		return &list[i]
	}
	return nil
}

// devicesOf reads them off the command line, where each stands behind its backends.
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
			delete(words, "bootindex") // it is no part of a state, and may be another device's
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

// plugParse gives QEMU's options the types that its monitor wants. first is the key that is left out.
func plugParse(options, first string) plugObject {
	words := plugObject{}
	for option := range strings.SplitSeq(strings.ReplaceAll(options, ",,", "\x00"), ",") {
		key, value, ok := strings.Cut(strings.ReplaceAll(option, "\x00", ","), "=")
		switch {
		case !ok:
			words[first] = key
		case strings.HasPrefix(key, "cache."): // QEMU's defaults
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
