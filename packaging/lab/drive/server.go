package drive

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
)

// serverName is the argv[0] that turns a program that imports this package into a drive's server.
const serverName = "lab-drive"

// servedFile is the only file in the server's file system.
const servedFile = "drive"

func init() {
	if len(os.Args) != 3 || os.Args[0] != serverName {
		return
	}
	if err := serve(os.Args[1], os.Args[2]); err != nil {
		fmt.Fprintf(os.Stderr, "serve the drive %s: %v\n", os.Args[1], err)
		os.Exit(1)
	}
	os.Exit(0)
}

// command is a line of the server's standard input. The server answers each with one byte.
type command struct {
	Speed    Speed
	PowerCut bool
	Seed     uint64
}

// serve serves image until the power is cut or the standard input ends.
func serve(image, mountPoint string) error {
	file, err := os.OpenFile(image, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	size, err := file.Seek(0, io.SeekEnd)
	if err != nil {
		return err
	}
	s, root := &server{size: size, cache: cache{medium: file}}, &fs.Inode{}
	_, err = fs.Mount(mountPoint, root, &fs.Options{
		MountOptions: fuse.MountOptions{AllowOther: true, DirectMountStrict: true, FsName: serverName, MaxWrite: 1 << 20, DisableSplice: true},
		OnAdd: func(ctx context.Context) {
			root.AddChild(servedFile, root.NewPersistentInode(ctx, s, fs.StableAttr{}), false)
		},
	})
	if err != nil {
		return err
	}
	for commands := json.NewDecoder(os.Stdin); ; {
		var c command
		if err := commands.Decode(&c); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		s.mu.Lock()
		if c.PowerCut { // the lock stays, so that no further request succeeds
			return s.cache.lose(c.Seed)
		}
		s.speed = c.Speed
		s.mu.Unlock()
		if _, err := os.Stdout.Write([]byte{'\n'}); err != nil {
			return err
		}
	}
}

// server is the file behind the loop device, which turns a flush into fsync.
type server struct {
	fs.Inode
	size int64
	busy sync.Mutex // held for the duration of a request

	mu    sync.Mutex
	speed Speed
	cache cache
}

// request waits for as long as the drive needs, and then does the work.
func (s *server) request(duration func(Speed) time.Duration, work func() error) syscall.Errno {
	s.busy.Lock()
	defer s.busy.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	if d := duration(s.speed); d > 0 {
		s.mu.Unlock()
		time.Sleep(d)
		s.mu.Lock()
	}
	if err := work(); err != nil {
		return syscall.EIO
	}
	return 0
}

func (s *server) Getattr(_ context.Context, _ fs.FileHandle, out *fuse.AttrOut) syscall.Errno {
	out.Mode, out.Size = 0o600, uint64(s.size)
	out.SetTimeout(time.Hour)
	return 0
}

func (s *server) Open(context.Context, uint32) (fs.FileHandle, uint32, syscall.Errno) {
	return nil, fuse.FOPEN_DIRECT_IO, 0
}

func (s *server) Read(_ context.Context, _ fs.FileHandle, buffer []byte, offset int64) (fuse.ReadResult, syscall.Errno) {
	return fuse.ReadResultData(buffer), s.request(
		func(v Speed) time.Duration { return v.transferTime(len(buffer), v.ReadRate) },
		func() error { _, err := s.cache.medium.ReadAt(buffer, offset); return err })
}

func (s *server) Write(_ context.Context, _ fs.FileHandle, data []byte, offset int64) (uint32, syscall.Errno) {
	return uint32(len(data)), s.request(
		func(v Speed) time.Duration { return v.transferTime(len(data), v.WriteRate) },
		func() error { return s.cache.write(data, offset) })
}

func (s *server) Fsync(context.Context, fs.FileHandle, uint32) syscall.Errno {
	return s.request(func(v Speed) time.Duration { return v.FlushTime }, func() error { s.cache.flush(); return nil })
}
