package records

import "vmctl/vm/hostdev"

// HostDevice maps a device name to hardware. It is a shared setting.
type HostDevice struct {
	Type hostdev.Type      `msgpack:"type"`
	On   map[string]string `msgpack:"on"` // location by node name
}
