package replication

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Limits on the size of a kernel or initrd, and on the number of boot files.
const (
	maxBootFileSize = 1 << 30
	maxBootFiles    = 2 + vm.MaxCDROMs
)

// serveBoot receives the guest's kernel, initrd and CD images from the guest's owner.
func (h *Service) serveBoot(_ context.Context, conn *wire.Conn, hello wire.Hello) {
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
		dir = s.guest.Layout.BootFilesDir()
		var wanted records.MissingBootFiles
		var drives []vm.Drive
		for _, f := range offered {
			if drives = append(drives, vm.Drive{Copy: f.Name}); hasBootFile(dir, f) {
				continue
			}
			if vm.IsPrivateISOFilename(f.Name) {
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
	if vm.IsPrivateISOFilename(f.Name) {
		return vm.ISOPathIn(dir, vm.Drive{Copy: f.Name}) != ""
	}
	_, sum, err := records.FileSHA256(filepath.Join(dir, filepath.Base(f.Name)))
	return err == nil && bytes.Equal(sum, f.Sum)
}

// receiveFile receives one file and installs it atomically, after checking its length and, except
// for a CD image, its checksum.
func receiveFile(conn *wire.Conn, dir string, f records.BootFile) error {
	cd := vm.IsPrivateISOFilename(f.Name)
	if f.Size < 0 || f.Size > vm.MaxISOSize || f.Size > maxBootFileSize && !cd {
		return fmt.Errorf("boot file %s of %d bytes is refused", f.Name, f.Size)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	path := filepath.Join(dir, filepath.Base(f.Name))
	file, err := os.OpenFile(path+".new", os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer os.Remove(path + ".new") // already renamed on success
	defer file.Close()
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
	if !cd && !bytes.Equal(hash.Sum(nil), f.Sum) {
		return fmt.Errorf("boot file %s arrived damaged", f.Name)
	}
	if err := file.Sync(); err != nil {
		return err
	}
	if err := os.Rename(path+".new", path); err != nil {
		return err
	}
	return errors.Join(disk.SyncDirectory(dir), disk.SyncDirectory(filepath.Dir(dir))) // the replica must be bootable after a power cut
}
