package writers

import (
	"encoding/binary"
	"fmt"
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// group is shared by all watches, because Linux allows a user only 128, and takes milliseconds to close one.
var group = sync.OnceValues(func() (int, error) {
	return unix.FanotifyInit(unix.FAN_CLASS_NOTIF|unix.FAN_CLOEXEC|unix.FAN_NONBLOCK, unix.O_RDONLY|unix.O_CLOEXEC)
})

var (
	mu      sync.Mutex
	watches = map[inode]*Watch{}
)

type inode struct{ device, number uint64 }

func inodeOf(fd int) (inode, error) {
	var stat unix.Stat_t
	err := unix.Fstat(fd, &stat)
	return inode{uint64(stat.Dev), stat.Ino}, err
}

// Watch watches one file. A nil Watch sees nothing.
type Watch struct {
	group     int
	file      *os.File
	inode     inode
	isWritten bool // guarded by mu
}

// Start watches a file, which must stay open until Stop and have no other Watch. The file must be local, because the kernel
// opens it for each report, and a dead server would then block all watches.
func Start(file *os.File) (*Watch, error) {
	fd, err := group()
	if err != nil {
		return nil, fmt.Errorf("watch %s: %w", file.Name(), err)
	}
	id, err := inodeOf(int(file.Fd()))
	if err != nil {
		return nil, fmt.Errorf("watch %s: %w", file.Name(), err)
	}

	mu.Lock()
	defer mu.Unlock()
	err = unix.FanotifyMark(fd, unix.FAN_MARK_ADD, unix.FAN_MODIFY, int(file.Fd()), "")
	if err != nil {
		return nil, fmt.Errorf("watch %s: %w", file.Name(), err)
	}
	w := &Watch{group: fd, file: file, inode: id}
	watches[id] = w
	return w, nil
}

// HasOtherWriter reports whether another process has written to the file since Start.
func (w *Watch) HasOtherWriter() bool {
	if w == nil {
		return false
	}

	mu.Lock()
	defer mu.Unlock()
	readEvents(w.group)
	return w.isWritten
}

// Stop ends the watch.
func (w *Watch) Stop() {
	if w == nil {
		return
	}

	mu.Lock()
	defer mu.Unlock()
	_ = unix.FanotifyMark(w.group, unix.FAN_MARK_REMOVE, unix.FAN_MODIFY, int(w.file.Fd()), "") // fails only without a mark
	delete(watches, w.inode)
	readEvents(w.group) // a queued event would keep the file system busy
}

// readEvents empties the queue, in which the kernel merges the writes of each process to each file. The caller holds mu.
func readEvents(group int) {
	var buffer [64 * unix.FAN_EVENT_METADATA_LEN]byte
	for n := len(buffer); n == len(buffer); {
		n, _ = unix.Read(group, buffer[:]) // EAGAIN if the queue is empty
		for at := 0; at < n; at += unix.FAN_EVENT_METADATA_LEN {
			var event unix.FanotifyEventMetadata
			_, _ = binary.Decode(buffer[at:n], binary.NativeEndian, &event) // the kernel returns whole events
			note(event)
		}
	}
}

func note(event unix.FanotifyEventMetadata) {
	if event.Fd == unix.FAN_NOFD {
		return
	}
	defer unix.Close(int(event.Fd))

	id, err := inodeOf(int(event.Fd))
	w := watches[id]
	if err == nil && w != nil && int(event.Pid) != os.Getpid() {
		w.isWritten = true
	}
}
