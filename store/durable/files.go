package durable

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// FileOperation is the type of a file operation, such as a write, sync or rename.
type FileOperation string

// These are the operations that FileSystem.BeforeChange can observe.
const (
	Create    FileOperation = "create"
	Mkdir     FileOperation = "mkdir"
	Write     FileOperation = "write"
	PunchHole FileOperation = "punch"
	Truncate  FileOperation = "truncate"
	Sync      FileOperation = "sync"
	Rename    FileOperation = "rename"
	Remove    FileOperation = "remove"
	SyncDir   FileOperation = "syncdir"
)

// FileChange describes one operation on a file or on a directory's entries.
type FileChange struct {
	Kind   FileOperation
	Path   string // the path at open, even if the file was renamed since
	File   *File  // nil if only directory entries change
	To     string // new path, for Rename
	Offset int64  // offset for Write and PunchHole; new length for Truncate
	Length int64  // for PunchHole
	Data   []byte // for Write; valid only during the BeforeChange call
}

// ErrTornWrite can be returned by FileSystem.BeforeChange to simulate a write that a crash cuts off halfway.
var ErrTornWrite = errors.New("torn write")

// FileSystem performs file operations. The zero value is ready to use. Only tests set BeforeChange, which is
// called before each change and fails the change by returning an error.
type FileSystem struct {
	BeforeChange func(FileChange) error
}

func (f FileSystem) notify(c FileChange) error {
	if f.BeforeChange == nil {
		return nil
	}
	return f.BeforeChange(c)
}

// Open opens a file for reading and writing. With O_CREATE in flag it creates a missing file, whose
// directory entry is durable after SyncDir.
func (f FileSystem) Open(path string, flag int) (*File, error) {
	file := &File{files: f}
	if f.BeforeChange != nil && flag&(os.O_CREATE|os.O_TRUNC) != 0 {
		change := FileChange{Kind: Create, Path: path, File: file}
		if _, err := os.Stat(path); err == nil {
			change.Kind = Truncate
		}
		if change.Kind == Create || flag&os.O_TRUNC != 0 {
			if err := f.notify(change); err != nil {
				return nil, err
			}
		}
	}
	var err error
	if file.File, err = os.OpenFile(path, os.O_RDWR|flag, 0o600); err != nil {
		return nil, err
	}
	BypassNFSCache(file.File)
	return file, nil
}

// WriteAtomic creates or replaces the file at path by renaming a temporary file, whose content the
// callback writes. After an error it leaves nothing new behind. The content survives a power loss
// if the callback syncs it, and the directory entry is durable after SyncDir. The caller closes the
// returned file.
func (f FileSystem) WriteAtomic(path string, writeContent func(*File) error) (*File, error) {
	temporary := path + TemporarySuffix
	file, err := f.Open(temporary, os.O_CREATE|os.O_TRUNC)
	if err != nil {
		return nil, err
	}
	if err = writeContent(file); err == nil {
		err = f.Rename(temporary, path)
	}
	if err != nil { // the disk may be full, so do not leave the temporary file
		return nil, errors.Join(err, file.Close(), f.Remove(temporary))
	}
	return file, nil
}

// Replace is WriteAtomic for a file that need not stay open.
func (f FileSystem) Replace(path string, writeContent func(*File) error) error {
	file, err := f.WriteAtomic(path, writeContent)
	if err != nil {
		return err
	}
	return file.Close()
}

// WriteFile atomically creates or replaces the file at path, with mode 0600. Once it has returned,
// the content and the name survive a power loss. A path must have one writer at a time.
func (f FileSystem) WriteFile(path string, data []byte) error {
	err := f.Replace(path, func(file *File) error {
		if _, err := file.Write(data); err != nil {
			return err
		}
		return file.Sync()
	})
	if err != nil {
		return err
	}
	return f.SyncDir(filepath.Dir(path))
}

// WriteJSON is WriteFile for a value in JSON, on one line.
func (f FileSystem) WriteJSON(path string, value any) error {
	data, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return f.WriteFile(path, append(data, '\n'))
}

// TemporarySuffix ends the names of WriteAtomic's temporary files. A power loss can leave such
// files behind, and the directory's owner must remove them.
const TemporarySuffix = ".tmp"

// MakeDir durably creates a directory and any missing parents.
func (f FileSystem) MakeDir(path string) error {
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		return nil
	}
	if parent := filepath.Dir(path); parent != path {
		if err := f.MakeDir(parent); err != nil {
			return err
		}
	}
	if err := f.notify(FileChange{Kind: Mkdir, Path: path}); err != nil {
		return err
	}
	if err := os.Mkdir(path, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return f.SyncDir(filepath.Dir(path))
}

// Rename renames a file. The new name is durable after SyncDir.
func (f FileSystem) Rename(from, to string) error {
	if err := f.notify(FileChange{Kind: Rename, Path: from, To: to}); err != nil {
		return err
	}
	return os.Rename(from, to)
}

// Remove removes a file.
func (f FileSystem) Remove(path string) error {
	if err := f.notify(FileChange{Kind: Remove, Path: path}); err != nil {
		return err
	}
	return os.Remove(path)
}

// SyncDir makes the entries of a directory durable.
func (f FileSystem) SyncDir(path string) error {
	if err := f.notify(FileChange{Kind: SyncDir, Path: path}); err != nil {
		return err
	}
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
