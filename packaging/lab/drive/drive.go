package drive

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// Config describes a drive.
type Config struct {
	Size int64  // in bytes; the image is sparse
	Seed uint64 // decides which unflushed writes survive the power cuts
	Speed
}

// Speed limits a drive, which serves one request at a time. The zero value sets no limit.
type Speed struct {
	Latency             time.Duration // of each read and write
	FlushTime           time.Duration
	ReadRate, WriteRate int64 // in bytes per second
}

func (s Speed) transferTime(bytes int, rate int64) time.Duration {
	if rate == 0 {
		return s.Latency
	}
	return s.Latency + time.Duration(bytes)*time.Second/time.Duration(rate)
}

// Drive is a simulated drive. Its methods must not be called concurrently.
type Drive struct {
	dir        string
	mountPoint string // of the drive's file system, or "" if it has none
	speed      Speed
	random     *rand.Rand

	server   *exec.Cmd // nil while the power is off
	commands io.WriteCloser
	answers  io.Reader
	loop     *os.File
}

// New creates an empty drive, whose files are in the new directory dir. Unless mountPoint is "", the
// drive gets an ext4 file system, which is mounted there whenever the drive has power.
func New(dir, mountPoint string, config Config) (*Drive, error) {
	d := &Drive{dir: dir, mountPoint: mountPoint, speed: config.Speed, random: rand.New(rand.NewPCG(config.Seed, 0))}
	if err := errors.Join(os.MkdirAll(dir, 0o755), os.WriteFile(d.Image(), nil, 0o600), os.Truncate(d.Image(), config.Size)); err != nil {
		return nil, fmt.Errorf("create a drive: %w", err)
	}
	if mountPoint != "" {
		// The image is a hole, so it needs no zeroes, neither now nor in the background (noinit_itable).
		mkfs := exec.Command("mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-E", "lazy_itable_init=1,lazy_journal_init=1", d.Image())
		if out, err := mkfs.CombinedOutput(); err != nil {
			return nil, fmt.Errorf("create a file system on %s: %w: %s", d.Image(), err, out)
		}
	}
	return d, d.PowerOn()
}

// Device returns the path of the block device. It is a symbolic link that stays the same across
// power cuts.
func (d *Drive) Device() string { return filepath.Join(d.dir, "device") }

// Image returns the path of the file with the drive's content, which includes the write cache.
func (d *Drive) Image() string { return filepath.Join(d.dir, "image") }

// MountPoint returns the directory of the drive's file system.
func (d *Drive) MountPoint() string { return d.mountPoint }

// SetSpeed changes the speed of all further requests.
func (d *Drive) SetSpeed(speed Speed) error {
	d.speed = speed
	return d.sendSpeed(speed)
}

func (d *Drive) sendSpeed(speed Speed) error {
	err := json.NewEncoder(d.commands).Encode(command{Speed: speed})
	if err == nil {
		_, err = d.answers.Read(make([]byte, 1))
	}
	if err != nil {
		return fmt.Errorf("reach the server of drive %s: %w", d.dir, err)
	}
	return nil
}

// PowerOn provides a new block device, with an empty page cache, and mounts its file system. It does
// nothing if the drive has power.
func (d *Drive) PowerOn() error {
	if d.server != nil {
		return nil
	}
	err := d.attach()
	if err == nil && d.mountPoint != "" {
		err = errors.Join(os.MkdirAll(d.mountPoint, 0o755), unix.Mount(d.loop.Name(), d.mountPoint, "ext4", 0, "noinit_itable"))
	}
	if err == nil {
		err = d.sendSpeed(d.speed) // only now, so that no test waits for a slow mount
	}
	if err != nil {
		return errors.Join(fmt.Errorf("power on drive %s: %w", d.dir, err), d.Close())
	}
	return nil
}

// attach starts the server and puts a loop device on its file.
func (d *Drive) attach() (err error) {
	served := filepath.Join(d.dir, "fuse")
	if err := os.MkdirAll(served, 0o755); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, detach(served)) }() // the loop device keeps the file open
	server := &exec.Cmd{Path: "/proc/self/exe", Args: []string{serverName, d.Image(), served}, Stderr: os.Stderr}
	server.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // a signal to the caller's group must not end the server first
	server.Env = append(os.Environ(), "GOMAXPROCS=1")       // idle threads would spin between requests
	if d.commands, err = server.StdinPipe(); err != nil {
		return err
	}
	if d.answers, err = server.StdoutPipe(); err != nil {
		return err
	}
	if err := server.Start(); err != nil {
		return err
	}
	d.server = server
	if err := d.sendSpeed(Speed{}); err != nil {
		return err
	}
	if d.loop, err = openLoop(filepath.Join(served, servedFile)); err != nil {
		return err
	}
	return os.Symlink(d.loop.Name(), d.Device())
}

// PowerCut loses the page cache above the drive and a part of its write cache. Whoever still has the
// device or a file open gets I/O errors from then on.
func (d *Drive) PowerCut() error {
	if d.server == nil {
		return nil
	}
	return errors.Join(json.NewEncoder(d.commands).Encode(command{PowerCut: true, Seed: d.random.Uint64()}), d.Close())
}

// Close removes the block device and the mount without writing the page cache back. The image stays.
func (d *Drive) Close() error {
	if d.server == nil {
		return nil
	}
	err := errors.Join(d.commands.Close(), d.server.Wait(), os.RemoveAll(d.Device()))
	if d.mountPoint != "" {
		err = errors.Join(err, detach(d.mountPoint))
	}
	if d.loop != nil {
		err = errors.Join(err, d.loop.Close())
	}
	d.server, d.loop = nil, nil
	return err
}

// detach unmounts dir and removes it. The removal also detaches the copies of the mount that other
// mount namespaces have inherited.
func detach(dir string) error {
	if err := unix.Unmount(dir, unix.MNT_DETACH); err != nil && !errors.Is(err, unix.EINVAL) && !errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("unmount %s: %w", dir, err)
	}
	return os.RemoveAll(dir)
}

// openLoop opens a new loop device on a file. The device goes when its last user has closed it.
func openLoop(path string) (*os.File, error) {
	// os.OpenFile would add the file to the poller, which asks the server.
	backing, err := unix.Open(path, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", path, err)
	}
	defer unix.Close(backing)
	control, err := os.Open("/dev/loop-control")
	if err != nil {
		return nil, err
	}
	defer control.Close()
	for {
		number, err := unix.IoctlRetInt(int(control.Fd()), unix.LOOP_CTL_GET_FREE)
		if err != nil {
			return nil, fmt.Errorf("find a free loop device: %w", err)
		}
		loop, err := os.OpenFile(fmt.Sprint("/dev/loop", number), os.O_RDWR, 0)
		if err != nil {
			return nil, err
		}
		err = unix.IoctlLoopConfigure(int(loop.Fd()), &unix.LoopConfig{Fd: uint32(backing), Info: unix.LoopInfo64{Flags: unix.LO_FLAGS_AUTOCLEAR}})
		if err == nil {
			return loop, nil
		}
		loop.Close()
		if !errors.Is(err, unix.EBUSY) { // otherwise another process was faster
			return nil, fmt.Errorf("configure %s: %w", loop.Name(), err)
		}
	}
}

const (
	blockSize = 4096
	cacheSize = 64 << 20
)

type medium interface {
	io.ReaderAt
	io.WriterAt
}

// cache is a volatile write cache. It writes through to the medium and keeps what each write has
// replaced, so that reads and flushes cost nothing and only a power cut has work to do.
type cache struct {
	medium   medium
	writes   []extent // since the last flush, oldest first
	replaced []byte   // the former content of those extents, concatenated
}

type extent struct{ offset, length int64 }

func (c *cache) write(data []byte, offset int64) error {
	if len(c.replaced)+len(data) > cacheSize {
		c.flush()
	}
	used := len(c.replaced)
	replaced := slices.Grow(c.replaced, len(data))[:used+len(data)]
	if _, err := c.medium.ReadAt(replaced[used:], offset); err != nil {
		return err
	}
	c.writes, c.replaced = append(c.writes, extent{offset, int64(len(data))}), replaced
	_, err := c.medium.WriteAt(data, offset)
	return err
}

func (c *cache) flush() { c.writes, c.replaced = c.writes[:0], c.replaced[:0] }

// lose leaves each block with any of the contents that it has had since the last flush. The seed
// also chooses the share of the writes that survive, from none to three quarters.
func (c *cache) lose(seed uint64) error {
	random := rand.New(rand.NewPCG(seed, 0))
	survival := float64(seed%4) / 4
	settled := map[int64]bool{}
	for _, w := range slices.Backward(c.writes) {
		former := c.replaced[int64(len(c.replaced))-w.length:]
		c.replaced = c.replaced[:len(c.replaced)-len(former)]
		for offset := w.offset; len(former) > 0; {
			block, n := offset/blockSize, min(blockSize-offset%blockSize, int64(len(former)))
			if settled[block] = settled[block] || random.Float64() < survival; !settled[block] {
				if _, err := c.medium.WriteAt(former[:n], offset); err != nil {
					return err
				}
			}
			offset, former = offset+n, former[n:]
		}
	}
	c.flush()
	return nil
}
