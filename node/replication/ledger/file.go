package ledger

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/store/durable"
)

// The ledger file consists of the magic, a CRC-32C and a msgpack record. It is always replaced
// atomically.
const (
	fileName  = "ledger"
	fileMagic = "vmledger1\n"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// header holds the scalar fields of a ledger.
type header struct {
	Generation string `msgpack:"generation"` // ID that both hosts stored after flushing their disks; empty if there is none
	// Proposed is the ID of the next generation while the owner waits for the replica to confirm
	// it. The replica may have stored this ID already.
	Proposed string `msgpack:"proposed"`
	State    state  `msgpack:"state"`
	Replica  bool   `msgpack:"replica"`
	// Lossy means that this host's disks may have lost acknowledged writes since the current
	// generation began, for example with the page cache in a power loss.
	Lossy      bool `msgpack:"lossy"`
	Unverified bool `msgpack:"unverified"`
	// Edited means that an image has changed outside of replication since the last resync began.
	Edited bool   `msgpack:"edited,omitempty"`
	Boot   string `msgpack:"boot"`
	LogID  string `msgpack:"log"`    // ID of the activity log that covers the writes missing from this file, if any
	Reason string `msgpack:"reason"` // why the generation or a disk was last dropped
	Saved  int64  `msgpack:"saved"`  // Unix time in nanoseconds
	// Alteration is the result of Ledger.LastAlteration.
	Alteration uint64 `msgpack:"alteration,omitempty"`
	// Crash is the result of Ledger.UnresyncedCrash.
	Crash uint64 `msgpack:"crash,omitempty"`
	// MayBeEdited is the result of Ledger.MayHaveUnnoticedEdit.
	MayBeEdited bool `msgpack:"may_be_edited,omitempty"`
	// EditFollowsCrash means that MayBeEdited dates from a crash under the running guest, which has not started here since.
	EditFollowsCrash bool `msgpack:"edit_follows_crash,omitempty"`
	// BeforeEdit holds the entries of the images that were modified since the last resync began.
	BeforeEdit map[string]entry `msgpack:"before_edit,omitempty"`
}

type record struct {
	Guest       string                       `msgpack:"guest"`
	Header      header                       `msgpack:"header"`
	Disks       map[string]*entry            `msgpack:"disks"`
	OutOfSync   EncodedChunksByDisk          `msgpack:"out_of_sync"`
	Unconfirmed EncodedChunksByDisk          `msgpack:"unconfirmed"`
	Snapshots   []BlocksChangedSinceSnapshot `msgpack:"snapshots"`
}

func (l *Ledger) path() string    { return filepath.Join(l.opts.Dir, fileName) }
func (l *Ledger) logPath() string { return filepath.Join(l.opts.Dir, l.opts.ActivityLogFileName) }

// load reads the file. It returns why the file is unusable, or "" if the file is valid or missing.
func (l *Ledger) load() (reason string) {
	raw, err := os.ReadFile(l.path())
	if errors.Is(err, fs.ErrNotExist) {
		return ""
	}
	l.stored = true
	if err == nil {
		err = l.decode(raw)
	}
	if err != nil {
		return fmt.Sprintf("the disk ledger cannot be used: %v", err)
	}
	return ""
}

func (l *Ledger) decode(raw []byte) (err error) {
	body, ok := bytes.CutPrefix(raw, []byte(fileMagic))
	if !ok || len(body) < 4 || binary.LittleEndian.Uint32(body) != crc32.Checksum(body[4:], castagnoli) {
		return errors.New("it is damaged")
	}
	var r record
	if err := msgpack.Unmarshal(body[4:], &r); err != nil {
		return err
	}
	if r.Guest != l.opts.Guest {
		return errors.New("it belongs to another guest")
	}
	l.header = r.Header
	for disk, e := range r.Disks {
		if e != nil {
			l.disks[disk] = e
		}
	}
	if l.outOfSync, err = r.OutOfSync.Decode(); err != nil {
		return err
	}
	if l.unconfirmed, err = r.Unconfirmed.Decode(); err != nil {
		return err
	}
	return l.importChanges(r.Snapshots)
}

// encode returns the content of the ledger file, or nil if the ledger has no generation ID,
// tracked snapshot, or sign of an alteration.
func (l *Ledger) encode(promoted bool) ([]byte, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.fold()
	if promoted && l.promoted {
		l.promoted, l.Replica = false, false
	}
	l.Saved = time.Now().UnixNano()
	r := record{l.opts.Guest, l.header, l.disks, l.outOfSync.Encode(), l.unconfirmed.Encode(), l.exportChanges(nil, nil)}
	mayBeAltered := l.Alteration != 0 || l.Crash != 0 || l.MayBeEdited
	if l.Generation == "" && l.Proposed == "" && len(r.Snapshots) == 0 && !mayBeAltered {
		return nil, nil
	}
	body, err := msgpack.Marshal(r)
	return append(binary.LittleEndian.AppendUint32([]byte(fileMagic), crc32.Checksum(body, castagnoli)), body...), err
}

// save stores the ledger. If that fails, as on a full disk, it removes the file instead.
// An error means that an outdated file may remain.
func (l *Ledger) save() error {
	l.saveMu.Lock()
	defer l.saveMu.Unlock()
	l.mu.Lock()
	promoted := l.promoted && l.State != receiving
	l.mu.Unlock()
	var err error
	// Flush the images before the file stops describing a replica. After a crash, only a replica's
	// ledger is assumed to have lost writes.
	if promoted {
		err = l.FlushImages()
	}
	var content []byte
	if err == nil {
		content, err = l.encode(promoted)
	}
	if err == nil && content != nil {
		l.stored = true
		if err = l.replace(l.path(), content); err == nil {
			return nil
		}
	}
	if err != nil {
		l.opts.Log.Warn("cannot store the disk ledger; all data is compared after the next restart", "error", err)
	}
	if !l.stored {
		return nil
	}
	if err := l.remove(l.path()); err != nil {
		return fmt.Errorf("remove the outdated disk ledger: %w", err)
	}
	l.stored = false
	return nil
}

func (l *Ledger) replace(path string, content []byte) error {
	file, err := l.writeFile(path, content)
	if err != nil {
		return err
	}
	return file.Close()
}

// writeFile durably creates or replaces a file, and returns it open.
func (l *Ledger) writeFile(path string, content []byte) (*durable.File, error) {
	file, err := l.opts.Files.WriteAtomic(path, func(file *durable.File) error {
		if _, err := file.Write(content); err != nil {
			return err
		}
		return file.Sync()
	})
	if err != nil {
		return nil, err
	}
	if err := l.opts.Files.SyncDir(l.opts.Dir); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

// remove deletes a file durably, if it exists.
func (l *Ledger) remove(path string) error {
	if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err := l.opts.Files.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return l.opts.Files.SyncDir(l.opts.Dir)
}
