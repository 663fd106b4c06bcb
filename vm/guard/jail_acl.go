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

const permRead, permWrite = 4, 2

func chownToUser(path string, user int) error {
	var stat unix.Stat_t
	if unix.Stat(path, &stat) == nil && int(stat.Uid) == user && int(stat.Gid) == user {
		return nil // skip chown: it would update the ctime, and a disk image with a new ctime counts as modified
	}
	if err := cmp.Or(os.Chown(path, user, user), unix.Stat(path, &stat)); err != nil {
		return err
	}
	if int(stat.Uid) != user {
		return fmt.Errorf("the file system of %s does not support file ownership: %w", path, errors.ErrUnsupported)
	}
	return nil
}

// aclEntry is an entry of a POSIX access ACL. The kernel requires entries sorted by tag and ID.
type aclEntry struct {
	Tag, May uint16
	ID       uint32
}

const (
	aclXattr                                       = "system.posix_acl_access"
	tagOwner, tagUser, tagGroup, tagMask, tagOther = 1, 2, 4, 0x10, 0x20
	aclUndefinedID                                 = ^uint32(0)
)

// grantACL gives user the permissions perm on path without changing anyone else's effective
// permissions.
func grantACL(path string, user int, perm uint16) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	mode := uint16(info.Mode().Perm())
	if mode&perm == perm {
		return nil
	}
	mask := mode >> 3 & 7
	list := []aclEntry{{tagOwner, mode >> 6, aclUndefinedID}, {tagGroup, mask, aclUndefinedID}, {tagOther, mode & 7, aclUndefinedID}}
	data := make([]byte, 16<<10)
	if n, err := unix.Getxattr(path, aclXattr, data); err == nil && n > 4 {
		list = make([]aclEntry, (n-4)/8)
		if _, err := binary.Decode(data[4:n], binary.LittleEndian, list); err != nil {
			return err
		}
	}
	if mask&perm == perm && slices.Contains(list, aclEntry{tagUser, perm, uint32(user)}) {
		return nil
	}
	list = slices.DeleteFunc(list, func(e aclEntry) bool { return e.Tag == tagMask || e.Tag == tagUser && e.ID == uint32(user) })
	for i, e := range list {
		if e.Tag != tagOwner && e.Tag != tagOther {
			list[i].May &= mask // apply the old ACL mask to the entry, so that a wider mask grants it nothing new
		}
	}
	list = append(list, aclEntry{tagUser, perm, uint32(user)}, aclEntry{tagMask, mask | perm, aclUndefinedID})
	slices.SortFunc(list, func(a, b aclEntry) int { return cmp.Or(cmp.Compare(a.Tag, b.Tag), cmp.Compare(a.ID, b.ID)) })
	if data, err = binary.Append([]byte{2, 0, 0, 0}, binary.LittleEndian, list); err == nil {
		err = unix.Setxattr(path, aclXattr, data, 0)
	}
	if err != nil {
		return fmt.Errorf("grant user %d access to %s: %w", user, path, err)
	}
	return nil
}
