package records

import (
	"crypto/sha256"
	"io"
	"os"
	"sync"
	"syscall"
	"time"
)

// sums has a knownSum by path: a guest's boot files are compared with every link to its replica.
var sums sync.Map

type knownSum struct {
	of  fileVersion
	sum []byte
}

// fileVersion is another one when a file was written or replaced.
type fileVersion struct {
	inode   uint64
	size    int64
	changed syscall.Timespec
}

// settled is how old a change must be for the next one to have another time.
const settled = time.Second

// SumFile is how a file is told from another: its size and SHA-256.
func SumFile(path string) (size int64, sum []byte, err error) { return sumFile(path, time.Now()) }

func sumFile(path string, now time.Time) (size int64, sum []byte, err error) {
	file, err := os.Open(path)
	if err != nil {
		sums.Delete(path)
		return 0, nil, err
	}
	defer file.Close()
	var stat syscall.Stat_t
	if err := syscall.Fstat(int(file.Fd()), &stat); err != nil {
		return 0, nil, &os.PathError{Op: "stat", Path: path, Err: err}
	}
	version := fileVersion{stat.Ino, stat.Size, stat.Ctim}
	if known, ok := sums.Load(path); ok && known.(knownSum).of == version {
		return stat.Size, known.(knownSum).sum, nil
	}
	hash := sha256.New()
	size, err = io.Copy(hash, file)
	if sum = hash.Sum(nil); err == nil && now.Sub(time.Unix(stat.Ctim.Unix())) > settled {
		sums.Store(path, knownSum{version, sum})
	}
	return size, sum, err
}
