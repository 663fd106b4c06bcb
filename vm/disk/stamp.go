package disk

import (
	"fmt"
	"os"
	"syscall"
	"time"
)

// minStampAge is how long a file must be unchanged before InodeChangeStamp trusts its timestamps.
// File system timestamps are coarse, so a second change within the same tick would go unnoticed.
const minStampAge = 2 * time.Second

// InodeChangeStamp returns a string that differs after every change to a file. It returns "" if that
// cannot be guaranteed, because the file changed too recently or stat failed.
func InodeChangeStamp(path string) string { return changeStampAt(path, time.Now()) }

func changeStampAt(path string, now time.Time) string {
	info, err := os.Stat(path)
	if err != nil || IsDevice(path) {
		return ""
	}
	stat, ok := info.Sys().(*syscall.Stat_t)
	if !ok {
		return ""
	}
	changed := time.Unix(stat.Ctim.Unix())
	if now.Sub(changed) < minStampAge || now.Sub(info.ModTime()) < minStampAge {
		return ""
	}
	return fmt.Sprintf("%d %d %d %d", stat.Ino, stat.Size, info.ModTime().UnixNano(), changed.UnixNano())
}
