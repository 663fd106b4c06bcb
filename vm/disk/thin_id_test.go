package disk

import (
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

func TestThinDeviceIDOfATable(t *testing.T) {
	for _, c := range []struct{ target, parameters, want string }{
		{"thin", "253:2 7", "7"},
		{"thin", "253:4 7 253:9", "7"},
		{"thin", "Fail", ""},
		{"thin-pool", "253:0 253:1 128 0 0", ""},
		{"linear", "8:2 2048", ""},
	} {
		var table mapperTable
		reply := unsafe.Slice((*byte)(unsafe.Pointer(&table)), unsafe.Sizeof(table))
		copy(table.target.Target_type[:], c.target)
		copy(reply[unix.SizeofDmIoctl+unix.SizeofDmTargetSpec:], c.parameters) // where the kernel puts them
		if id := table.thinDeviceID(); id != c.want {
			t.Errorf("%+v: got %q", c, id)
		}
	}
}
