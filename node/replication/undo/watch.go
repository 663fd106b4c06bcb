package undo

import (
	"fmt"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
	"vmctl/store/writers"
)

// stampLead is how far a stamp reaches into the future during a write, whose time only the kernel knows.
const stampLead = int64(100 * time.Millisecond)

// punchLead replaces stampLead while a hole is punched. That can take long, and sets the modification time when it ends.
const punchLead = int64(10 * time.Minute)

// watch notices the changes of an image that its Disk has not made. A nil watch notices none.
//
// The image's length and modification time must be those that the Disk's last write has left. They are compared before each
// write, which would hide a change. Package writers covers the changes that coincide with a write.
type watch struct {
	image    *os.File
	logBase  string
	size     int64
	boot     Boot
	hasTimes bool // the modification time changes with each write, and at no other time
	writers  *writers.Watch
	damage   atomic.Pointer[error]

	mu        sync.Mutex // held during each write
	inode     uint64
	modified  int64
	stored    stamp
	stampFile *os.File // nil if the stamp cannot be stored
	isClosed  bool
	inBatch   bool // see Disk.BeginBatch
	isAhead   bool // the stamp reaches into the future, and modified is not current
}

// Watch makes the disk notice changes of its image by other programs, from now on. Once it has noticed one, it refuses all writes.
// Call CheckImage before Open, and Watch before the disk is used.
func (d *Disk) Watch(boot Boot) error {
	info, err := d.image.Stat()
	if err != nil {
		return fmt.Errorf("watch %s: %w", d.path, err)
	}
	fileSystem, err := mounts.Fstatfs(d.image.File)
	if err != nil {
		return fmt.Errorf("watch %s: %w", d.path, err)
	}

	w := &watch{
		image: d.image.File, logBase: d.logBase, size: d.size, boot: boot, hasTimes: info.Mode().IsRegular() && fileSystem.IsLocal(),
		inode: inodeOf(info), modified: info.ModTime().UnixNano(), stored: readStamp(d.logBase),
	}
	if w.hasTimes || !info.Mode().IsRegular() {
		w.writers, _ = writers.Start(w.image) // an unprivileged agent relies on the times alone
	}
	w.stampFile, _ = os.OpenFile(stampPath(d.logBase), os.O_RDWR|os.O_CREATE, 0o600) // a full drive must not fail a failover
	if !w.stored.IsFinal || w.stored.Boot != boot.sum() {
		w.storeTimes(w.modified, w.modified, false)
	}
	d.watch = w
	return nil
}

// CheckImage returns ErrModified if another program has changed the watched image. It does not wait for a write.
func (d *Disk) CheckImage() error {
	w := d.watch
	if w == nil {
		return nil
	}

	if w.writers.HasOtherWriter() {
		w.noteDamage("another process has written to it")
	}
	if w.mu.TryLock() { // otherwise the write compares
		w.compare()
		w.compareStampFile()
		w.storeDamage()
		w.mu.Unlock()
	}
	return w.knownDamage()
}

// Seal durably records the state of the watched image, so that a change is noticed even after a reboot. Call it before Close.
func (d *Disk) Seal() {
	w := d.watch
	if w == nil || d.CheckImage() != nil {
		return
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.catchUp()
	w.storeTimes(w.modified, w.modified, true)
}

// BeginBatch makes the watch treat the writes until EndBatch as one, which saves four system calls for each. Keep a batch
// short, because only package writers notices a change meanwhile.
func (d *Disk) BeginBatch() { d.watch.setBatch(true) }

// EndBatch ends the batch, if there is one.
func (d *Disk) EndBatch() { d.watch.setBatch(false) }

func (w *watch) setBatch(inBatch bool) {
	if w == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	defer w.storeDamage()

	w.inBatch = inBatch
	if !inBatch {
		w.catchUp()
	}
}

// write runs one change of the image. The stamp reaches lead into the future meanwhile. Afterwards it is exact again, or else
// it would admit another program's write just after this process has died.
func (w *watch) write(lead int64, change func() error) error {
	if w == nil {
		return change()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	defer w.storeDamage()

	if w.hasTimes && !w.isAhead {
		w.compare()
	}
	damage := w.knownDamage()
	if damage != nil {
		return damage
	}
	if !w.hasTimes {
		return change()
	}

	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_REALTIME, &now) // the clock of the file's times
	if !w.isAhead || w.stored.Until < now.Nano()+lead/2 {
		w.storeTimes(min(w.modified, now.Nano()), max(w.modified, now.Nano())+lead, false)
	}
	w.isAhead = true
	err := change()

	if !w.inBatch {
		w.catchUp()
	}
	return err
}

// catchUp makes the stamp exact after a write. The caller holds mu.
func (w *watch) catchUp() {
	if !w.isAhead {
		return
	}
	w.isAhead = false
	info := w.stat()
	if info != nil {
		w.modified = info.ModTime().UnixNano()
		w.storeTimes(w.modified, w.modified, false)
	}
}

// stat compares the image's length. It returns nil if the storage has failed, which is not the watch's to report. The caller holds mu.
func (w *watch) stat() fs.FileInfo {
	info, err := w.image.Stat()
	if err != nil {
		return nil
	}
	if info.Mode().IsRegular() && info.Size() != w.size {
		w.noteDamage(fmt.Sprintf("it has %d bytes instead of %d", info.Size(), w.size))
	}
	return info
}

// compare compares the image with what the last write has left. The caller holds mu.
func (w *watch) compare() {
	w.catchUp()
	info := w.stat()
	if info != nil && w.hasTimes && info.ModTime().UnixNano() != w.modified {
		w.noteDamage("its modification time has changed")
	}
}

// compareStampFile notices that the undo logs were deleted. The caller holds mu.
func (w *watch) compareStampFile() {
	if w.stampFile == nil {
		return
	}
	info, err := w.stampFile.Stat()
	if err == nil && info.Sys().(*syscall.Stat_t).Nlink == 0 {
		w.noteDamage("its undo logs were deleted")
	}
}

func (w *watch) noteDamage(how string) {
	err := fmt.Errorf("%s: %w (%s)", w.image.Name(), ErrModified, how)
	w.damage.CompareAndSwap(nil, &err)
}

func (w *watch) knownDamage() error {
	damage := w.damage.Load()
	if damage == nil {
		return nil
	}
	return *damage
}

// storeDamage keeps a change that was noticed for the next process. The caller holds mu.
func (w *watch) storeDamage() {
	if w.knownDamage() != nil {
		w.store(stamp{IsModified: true})
	}
}

func (w *watch) storeTimes(from, until int64, isFinal bool) {
	if w.hasTimes {
		w.store(stamp{Boot: w.boot.sum(), Inode: w.inode, From: from, Until: until, IsFinal: isFinal})
	}
}

// store replaces the stamp, or else removes it, because an old one would make replication's own writes look like damage.
// The caller holds mu.
func (w *watch) store(next stamp) {
	if w.isClosed || w.stored.IsModified || next == w.stored {
		return
	}
	mustSync := next.IsFinal || next.IsModified || w.stored.IsFinal
	w.stored = next

	_, err := w.stampFile.WriteAt(next.encode(), 0)
	if err == nil && mustSync {
		err = w.stampFile.Sync()
	}
	if err != nil && !next.IsModified {
		_ = w.stampFile.Close()
		w.stampFile = nil
		_ = RemoveStamp(w.logBase) // at worst the replica is rebuilt
	}
}

// close must precede the closing of the image.
func (w *watch) close() {
	if w == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()

	w.writers.Stop()
	w.storeDamage()
	_ = w.stampFile.Close() // what had to be durable is synced
	w.stampFile, w.isClosed = nil, true
}
