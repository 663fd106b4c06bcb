package records

import (
	"bytes"
	"cmp"
	"crypto/sha256"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/vm"
	"vmctl/vm/cloudinit"
)

// HardwareHash returns a hash of the parts of a spec that define the virtual hardware, which
// determines whether saved device state is compatible. The owner and its partner compare it, so its computation
// must not change.
func HardwareHash(spec vm.Spec) []byte {
	spec.Protection, spec.Restart, spec.Recovery, spec.Autostart = vm.Protection{}, vm.Restart{}, vm.Recovery{}, false
	spec.Isolation, spec.Standby, spec.CDROMs = "", nil, vm.WithoutCDMedia(spec.CDROMs)
	spec.Limits, spec.Disks = vm.Limits{}, vm.WithoutPools(spec.Disks)
	spec.Name, spec.OriginalName = cmp.Or(spec.OriginalName, spec.Name), ""
	spec.Description, spec.Labels, spec.Template, spec.Devices = "", nil, false, spec.DeviceHardware()
	if spec.CloudInit != nil { // the seed disk's content is not device state
		spec.CloudInit = new(cloudinit.CloudInit)
	}
	data, err := msgpack.Marshal(spec)
	if err != nil {
		return nil
	}
	sum := sha256.Sum256(data)
	return sum[:]
}

// HardwareDiffers reports whether two specs define different virtual hardware.
func HardwareDiffers(a, b vm.Spec) bool { return !bytes.Equal(HardwareHash(a), HardwareHash(b)) }
