package replication

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/store/durable"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// sendCurrentBootFiles calls SendBootFiles with the guest's current spec.
func (s *partnerClient) sendCurrentBootFiles(ctx context.Context) error {
	return s.SendBootFiles(ctx, s.guest.Spec())
}

// SendBootFiles sends the kernel, initrd and CD images of spec that the partner is missing. spec may
// be a new spec that has not been stored yet.
func (s *partnerClient) SendBootFiles(ctx context.Context, spec specs.Spec) error {
	if err := s.checkKnowsEncryption(ctx); err != nil {
		return err
	}
	return s.sendBootFilesTo(ctx, s.ReplicaNode(), spec)
}

func (s *partnerClient) sendBootFilesTo(ctx context.Context, node string, spec specs.Spec) error {
	files, err := bootFiles(spec, s.guest.Layout)
	if err != nil || len(files)+len(spec.CDROMs) == 0 { // offer even an empty list if there are CD drives: the partner deletes CD images that are not offered
		return err
	}
	conn, err := s.host.Peers.DialBulk(ctx, node, records.PurposeBoot, s.guest.ID, wire.Options{ReadTimeout: time.Minute, WriteTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	var wanted records.MissingBootFiles
	if err := transport.Call(conn, files, &wanted); err != nil {
		return err
	}
	for _, name := range wanted.Names {
		if err := sendFile(conn, filepath.Join(s.guest.Layout.BootFilesDir(), filepath.Base(name))); err != nil {
			return fmt.Errorf("send %s: %w", name, err)
		}
	}
	if len(wanted.Names) == 0 {
		return nil
	}
	_, _, err = conn.Receive() // the partner confirms that it has stored all files
	return err
}

func bootFiles(spec specs.Spec, layout vm.Layout) (files []records.BootFile, err error) {
	for _, path := range slices.Compact(vm.CDImagePaths(spec, layout)) { // CD images are too large to hash, so their names identify them
		if info, err := os.Stat(path); err == nil {
			files = append(files, records.BootFile{Name: info.Name(), Size: info.Size()})
		}
	}
	for _, f := range []struct{ used, path string }{{spec.Kernel, layout.KernelPath()}, {spec.Initrd, layout.InitrdPath()}} {
		if f.used == "" {
			continue
		}
		size, sum, err := records.FileSHA256(f.path)
		if err != nil {
			return nil, fmt.Errorf("read the guest's boot file: %w", err)
		}
		files = append(files, records.BootFile{Name: filepath.Base(f.path), Size: size, Sum: sum})
	}
	return files, nil
}

func sendFile(conn *wire.Conn, path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	part := make([]byte, records.MaxBootFileChunk)
	for {
		n, err := io.ReadFull(file, part)
		if n > 0 {
			if err := conn.Send(records.KindBootFileChunk, part[:n]); err != nil {
				return err
			}
		}
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// Limits on the size of a kernel or initrd, and on the number of boot files.
const (
	maxBootFileSize = 1 << 30
	maxBootFiles    = 2 + specs.MaxCDROMs
)

// serveBoot receives the guest's kernel, initrd and CD images from the guest's owner.
func (h *Service) serveBoot(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(time.Minute, 10*time.Second)
	var offered, missing []records.BootFile
	var dir string
	end := func() {}
	defer func() { end() }()
	err := transport.ServeCall(conn, &offered, func() (any, error) {
		s, err := h.lookup(hello)
		if err != nil {
			return nil, err
		}
		if s.guest.State().IsUnseated() {
			end = s.seeding.begin()
		}
		s.replicaMu.Lock() // keeps files that are being deleted from being reported as present
		defer s.replicaMu.Unlock()
		if now := s.guest.State(); now.IsOwner() || now.Record().NeedsNoReplica || len(offered) > maxBootFiles {
			return nil, refuse(model.Conflict, "this node does not need these boot files")
		}
		if detached := s.detachedDirectory(); detached != "" {
			return nil, refuse(model.Conflict, "%s", detached)
		}
		if err := s.checkMayStoreFiles(ctx, hello.Node); err != nil {
			return nil, err
		}
		dir = s.guest.Layout.BootFilesDir()
		var wanted records.MissingBootFiles
		var drives []specs.Drive
		for _, f := range offered {
			if drives = append(drives, specs.Drive{Copy: f.Name}); hasBootFile(dir, f) {
				continue
			}
			if specs.IsPrivateISOFilename(f.Name) {
				if err := vm.CheckFreeSpaceForISOCopy(dir, f.Size); err != nil {
					return nil, refuse(model.Unsafe, "%v", err)
				}
			}
			missing, wanted.Names = append(missing, f), append(wanted.Names, f.Name)
		}
		return wanted, vm.RemoveUnusedISOs(dir, drives)
	})
	for i := 0; err == nil && i < len(missing); i++ {
		err = receiveFile(conn, dir, missing[i])
	}
	if err == nil && len(missing) > 0 {
		err = conn.Send(records.KindBootFileChunk, []byte{})
	}
	if err != nil {
		h.Runner.Log.Info("cannot receive the boot files of the guest", "vm", hello.Guest, "error", err)
	}
}

func hasBootFile(dir string, f records.BootFile) bool {
	if specs.IsPrivateISOFilename(f.Name) {
		return vm.ISOPathIn(dir, specs.Drive{Copy: f.Name}) != ""
	}
	_, sum, err := records.FileSHA256(filepath.Join(dir, filepath.Base(f.Name)))
	return err == nil && bytes.Equal(sum, f.Sum)
}

// receiveFile receives one file and installs it atomically, after checking its length and, except
// for a CD image, its checksum.
func receiveFile(conn *wire.Conn, dir string, f records.BootFile) error {
	cd := specs.IsPrivateISOFilename(f.Name)
	if f.Size < 0 || f.Size > vm.MaxISOSize || f.Size > maxBootFileSize && !cd {
		return fmt.Errorf("boot file %s of %d bytes is refused", f.Name, f.Size)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}

	err := durable.FileSystem{}.Replace(filepath.Join(dir, filepath.Base(f.Name)), func(file *durable.File) error {
		return receiveContent(conn, file, f)
	})
	if err != nil {
		return err
	}
	return errors.Join(disk.SyncDirectory(dir), disk.SyncDirectory(filepath.Dir(dir))) // the replica must be bootable after a power cut
}

func receiveContent(conn *wire.Conn, file *durable.File, f records.BootFile) error {
	hash := sha256.New()
	for got := int64(0); got < f.Size; {
		_, body, err := conn.Receive()
		if err != nil {
			return err
		}
		var part []byte
		if err := wire.Decode(body, &part); err != nil {
			return err
		}
		got += int64(len(part))
		if len(part) == 0 || got > f.Size {
			return fmt.Errorf("boot file %s: wrong length: %w", f.Name, wire.ErrMalformed)
		}
		hash.Write(part)
		if _, err := file.Write(part); err != nil {
			return err
		}
	}
	if !specs.IsPrivateISOFilename(f.Name) && !bytes.Equal(hash.Sum(nil), f.Sum) {
		return fmt.Errorf("boot file %s arrived damaged", f.Name)
	}
	return file.Sync()
}
