package records

import (
	"crypto/sha256"
	"io"
	"os"
	"sync"
	"syscall"
	"time"
)

// sumCache maps a path to its cachedSum. Boot files are compared on every connection to the
// replica, so hashing them each time would be wasteful.
var sumCache sync.Map

type cachedSum struct {
	version fileVersion
	sum     []byte
}

// fileVersion changes whenever a file is written or replaced.
type fileVersion struct {
	inode   uint64
	size    int64
	changed syscall.Timespec
}

// minCacheAge is how old a file's ctime must be before its sum is cached, so that the next write is
// certain to change the ctime.
const minCacheAge = time.Second

// FileSHA256 returns the size and SHA-256 of a file.
func FileSHA256(path string) (size int64, sum []byte, err error) { return sumFile(path, time.Now()) }

func sumFile(path string, now time.Time) (size int64, sum []byte, err error) {
	file, err := os.Open(path)
	if err != nil {
		sumCache.Delete(path)
		return 0, nil, err
	}
	defer file.Close()
	var stat syscall.Stat_t
	if err := syscall.Fstat(int(file.Fd()), &stat); err != nil {
		return 0, nil, &os.PathError{Op: "stat", Path: path, Err: err}
	}
	version := fileVersion{stat.Ino, stat.Size, stat.Ctim}
	if known, ok := sumCache.Load(path); ok && known.(cachedSum).version == version {
		return stat.Size, known.(cachedSum).sum, nil
	}
	hash := sha256.New()
	size, err = io.Copy(hash, file)
	if sum = hash.Sum(nil); err == nil && now.Sub(time.Unix(stat.Ctim.Unix())) > minCacheAge {
		sumCache.Store(path, cachedSum{version, sum})
	}
	return size, sum, err
}
