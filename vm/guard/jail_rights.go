package guard

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

const mayRead, mayWrite = 4, 2

func own(path string, user int) error {
	var stat unix.Stat_t
	if unix.Stat(path, &stat) == nil && int(stat.Uid) == user && int(stat.Gid) == user {
		return nil // chown would update the ctime, which seals a disk image
	}
	if err := cmp.Or(os.Chown(path, user, user), unix.Stat(path, &stat)); err != nil {
		return err
	}
	if int(stat.Uid) != user {
		return fmt.Errorf("the file system of %s keeps no owners: %w", path, errors.ErrUnsupported)
	}
	return nil
}

// aclEntry is an entry of a POSIX access ACL. The kernel requires entries sorted by tag and ID.
type entry struct {
	Tag, May uint16
	ID       uint32
}

const (
	accessList                                     = "system.posix_acl_access"
	tagOwner, tagUser, tagGroup, tagMask, tagOther = 1, 2, 4, 0x10, 0x20
	nobody                                         = ^uint32(0)
)

// grantACL gives user the permissions perm on path without changing anyone else's effective
// permissions.
func lend(path string, user int, may uint16) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	mode := uint16(info.Mode().Perm())
	if mode&may == may {
		return nil
	}
	mask := mode >> 3 & 7
	list := []entry{{tagOwner, mode >> 6, nobody}, {tagGroup, mask, nobody}, {tagOther, mode & 7, nobody}}
	data := make([]byte, 16<<10)
	if n, err := unix.Getxattr(path, accessList, data); err == nil && n > 4 {
		list = make([]entry, (n-4)/8)
		if _, err := binary.Decode(data[4:n], binary.LittleEndian, list); err != nil {
			return err
		}
	}
	if mask&may == may && slices.Contains(list, entry{tagUser, may, uint32(user)}) {
		return nil
	}
	list = slices.DeleteFunc(list, func(e entry) bool { return e.Tag == tagMask || e.Tag == tagUser && e.ID == uint32(user) })
	for i, e := range list {
		if e.Tag != tagOwner && e.Tag != tagOther {
			list[i].May &= mask // so that widening the mask grants them nothing new
		}
	}
	list = append(list, entry{tagUser, may, uint32(user)}, entry{tagMask, mask | may, nobody})
	slices.SortFunc(list, func(a, b entry) int { return cmp.Or(cmp.Compare(a.Tag, b.Tag), cmp.Compare(a.ID, b.ID)) })
	if data, err = binary.Append([]byte{2, 0, 0, 0}, binary.LittleEndian, list); err == nil {
		err = unix.Setxattr(path, accessList, data, 0)
	}
	if err != nil {
		return fmt.Errorf("let user %d use %s: %w", user, path, err)
	}
	return nil
}
