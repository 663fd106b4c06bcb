package disk

import (
	"os"
	"path/filepath"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"
)

// ThinDeviceID returns the number of a thin volume within its pool, or "" if that is unknown or path is no such volume. The merge of
// a snapshot leaves the volume's name and UUID, but gives it the snapshot's number.
func ThinDeviceID(path string) string {
	sysfsDir, err := sysfsDirOf(path)
	if err != nil {
		return ""
	}
	uuid, _ := os.ReadFile(filepath.Join(sysfsDir, "dm/uuid"))
	if !strings.HasPrefix(string(uuid), "LVM-") { // the table of an encrypted device may contain its key
		return ""
	}

	table, err := readMapperTable(strings.TrimSpace(string(uuid)))
	if err != nil {
		return ""
	}
	return table.thinDeviceID()
}

// mapperTable is the buffer of DM_TABLE_STATUS, with room for the first target.
type mapperTable struct {
	header     unix.DmIoctl
	target     unix.DmTargetSpec
	parameters [256]byte
}

// readMapperTable asks the kernel, because lvs is too slow for a failover and can wait for LVM's locks.
func readMapperTable(uuid string) (*mapperTable, error) {
	control, err := os.OpenFile("/dev/mapper/control", os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	defer control.Close()

	table := &mapperTable{}
	table.header = unix.DmIoctl{
		Version: [3]uint32{unix.DM_VERSION_MAJOR}, Flags: unix.DM_STATUS_TABLE_FLAG,
		Data_size: uint32(unsafe.Sizeof(*table)), Data_start: unix.SizeofDmIoctl,
	}
	copy(table.header.Uuid[:], uuid)

	_, _, errno := unix.Syscall(unix.SYS_IOCTL, control.Fd(), unix.DM_TABLE_STATUS, uintptr(unsafe.Pointer(table)))
	if errno != 0 {
		return nil, errno
	}
	return table, nil
}

// thinDeviceID parses "POOL ID [ORIGIN]". The pool's device number may change with each boot.
func (t *mapperTable) thinDeviceID() string {
	fields := strings.Fields(unix.ByteSliceToString(t.parameters[:]))
	if unix.ByteSliceToString(t.target.Target_type[:]) != "thin" || len(fields) < 2 {
		return ""
	}
	return fields[1]
}
