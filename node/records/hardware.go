package records

import (
	"bytes"
	"crypto/sha256"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/vm"
	"vmctl/vm/cloudinit"
)

// Hardware names what device state belongs to: the parts of a spec that change the
// machine. Both nodes compare it, so its making does not change.
func Hardware(spec vm.Spec) []byte {
	spec.Protection, spec.Restart, spec.Recovery, spec.Autostart = vm.Protection{}, vm.Restart{}, vm.Recovery{}, false
	spec.Isolation, spec.Standby, spec.CDROMs = "", nil, vm.Empty(spec.CDROMs)
	spec.Limits = vm.Limits{}
	if spec.CloudInit != nil { // what the disk says is no part of any state
		spec.CloudInit = new(cloudinit.CloudInit)
	}
	data, err := msgpack.Marshal(spec)
	if err != nil {
		return nil
	}
	sum := sha256.Sum256(data)
	return sum[:]
}

// OtherHardware says whether two specs differ in it.
func OtherHardware(a, b vm.Spec) bool { return !bytes.Equal(Hardware(a), Hardware(b)) }
