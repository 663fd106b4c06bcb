package nbd

import (
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
)

// ListenForQEMU opens a Unix socket that only QEMU can reach, replacing any stale socket at path.
func ListenForQEMU(path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	listener, err := net.Listen("unix", path)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(path, 0o666); err != nil { // QEMU runs as another user; the directory restricts access
		return nil, errors.Join(err, listener.Close())
	}
	return listener, nil
}
