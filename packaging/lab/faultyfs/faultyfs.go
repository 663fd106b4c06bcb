package faultyfs

import (
	"errors"
	"fmt"
	"os"
	"sync"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// Fault is the way in which the storage misbehaves.
type Fault string

// Values of Fault.
const (
	Healthy  Fault = "healthy"
	IOErrors Fault = "I/O errors" // reads, writes and flushes fail with EIO
	ReadOnly Fault = "read-only"  // writes and flushes fail with EROFS, as after errors=remount-ro
	Hang     Fault = "hang"       // every request waits until the fault ends, as on a dead file server
	Vanished Fault = "vanished"   // no file can be found, and open files fail with EIO
)

// FS is a mounted file system.
type FS struct {
	fuse.RawFileSystem
	mountPoint string

	mu      sync.Mutex
	changed *sync.Cond
	fault   Fault
}

// Mount makes the directory backing available at mountPoint. It creates both.
func Mount(backing, mountPoint string) (*FS, error) {
	if err := errors.Join(os.MkdirAll(backing, 0o755), os.MkdirAll(mountPoint, 0o755)); err != nil {
		return nil, err
	}
	root, err := fs.NewLoopbackRoot(backing)
	if err != nil {
		return nil, err
	}
	// With passthrough, the kernel would read and write the backing files without asking.
	options := fuse.MountOptions{AllowOther: true, DirectMountStrict: true, FsName: "faulty", EnableAcl: true, DisabledCapabilities: fuse.CAP_PASSTHROUGH}
	f := &FS{RawFileSystem: fs.NewNodeFS(root, &fs.Options{MountOptions: options}), mountPoint: mountPoint, fault: Healthy}
	f.changed = sync.NewCond(&f.mu)
	server, err := fuse.NewServer(f, mountPoint, &options)
	if err != nil {
		return nil, fmt.Errorf("mount %s through FUSE: %w", mountPoint, err)
	}
	go server.Serve() // returns when the last user of the unmounted file system has exited
	return f, server.WaitMount()
}

// Set changes the fault. Requests that hang continue with the new one.
func (f *FS) Set(fault Fault) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fault = fault
	f.changed.Broadcast()
}

// Close ends any fault and detaches the file system.
func (f *FS) Close() error {
	f.Set(Healthy)
	return unix.Unmount(f.mountPoint, unix.MNT_DETACH)
}

// access classifies a request.
type access int

const (
	metadata access = iota
	lookup
	read
	write
)

// serve returns the error that the current fault causes for a request, or else calls handle.
func (f *FS) serve(kind access, handle func() fuse.Status) fuse.Status {
	f.mu.Lock()
	for f.fault == Hang {
		f.changed.Wait()
	}
	fault := f.fault
	f.mu.Unlock()
	switch {
	case fault == Vanished && kind == lookup:
		return fuse.ENOENT
	case (fault == IOErrors || fault == Vanished) && kind >= read:
		return fuse.EIO
	case fault == ReadOnly && kind == write:
		return fuse.EROFS
	}
	return handle()
}

func (f *FS) Lookup(cancel <-chan struct{}, in *fuse.InHeader, name string, out *fuse.EntryOut) fuse.Status {
	return f.serve(lookup, func() fuse.Status { return f.RawFileSystem.Lookup(cancel, in, name, out) })
}

func (f *FS) GetAttr(cancel <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	return f.serve(metadata, func() fuse.Status { return f.RawFileSystem.GetAttr(cancel, in, out) })
}

func (f *FS) StatFs(cancel <-chan struct{}, in *fuse.InHeader, out *fuse.StatfsOut) fuse.Status {
	return f.serve(metadata, func() fuse.Status { return f.RawFileSystem.StatFs(cancel, in, out) })
}

func (f *FS) Open(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	kind := write
	if in.Flags&unix.O_ACCMODE == unix.O_RDONLY {
		kind = metadata
	}
	in.Flags &^= unix.O_DIRECT // the server's buffers are not aligned
	return f.serve(kind, func() fuse.Status { return f.RawFileSystem.Open(cancel, in, out) })
}

func (f *FS) Create(cancel <-chan struct{}, in *fuse.CreateIn, name string, out *fuse.CreateOut) fuse.Status {
	in.Flags &^= unix.O_DIRECT
	return f.serve(write, func() fuse.Status { return f.RawFileSystem.Create(cancel, in, name, out) })
}

func (f *FS) Read(cancel <-chan struct{}, in *fuse.ReadIn, buffer []byte) (result fuse.ReadResult, status fuse.Status) {
	status = f.serve(read, func() (status fuse.Status) {
		result, status = f.RawFileSystem.Read(cancel, in, buffer)
		return status
	})
	return result, status
}

// Writev makes the server call Write instead.
func (f *FS) Writev(<-chan struct{}, *fuse.WriteIn, [][]byte) (uint32, fuse.Status) {
	return 0, fuse.ENOSYS
}

func (f *FS) Write(cancel <-chan struct{}, in *fuse.WriteIn, data []byte) (written uint32, status fuse.Status) {
	status = f.serve(write, func() (status fuse.Status) {
		written, status = f.RawFileSystem.Write(cancel, in, data)
		return status
	})
	return written, status
}

func (f *FS) Fsync(cancel <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	return f.serve(write, func() fuse.Status { return f.RawFileSystem.Fsync(cancel, in) })
}

func (f *FS) Fallocate(cancel <-chan struct{}, in *fuse.FallocateIn) fuse.Status {
	return f.serve(write, func() fuse.Status { return f.RawFileSystem.Fallocate(cancel, in) })
}
