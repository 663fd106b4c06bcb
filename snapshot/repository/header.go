package repository

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"golang.org/x/crypto/argon2"
)

const (
	format      = "vmctl repository"
	version     = 1
	masterSize  = 32
	mostHeader  = 64 << 10
	mostSlots   = 64
	headerFile  = "vmctl-repository" // written after its copy
	headerSpare = "vmctl-repository.copy"
)

// header describes a repository. The header is not secret, but its format, version, ID and block
// size are authenticated together with the encrypted master key.
type header struct {
	Format  string    `json:"format"`
	Version int       `json:"version"`
	ID      string    `json:"id"`
	Block   int       `json:"block"` // block size in bytes
	Made    time.Time `json:"made"`
	Keys    []slot    `json:"keys,omitempty"` // empty without encryption
}

// keySlot holds the master key, encrypted with a key derived from the user's key.
type slot struct {
	Salt   []byte `json:"salt"`
	Passes uint32 `json:"passes"` // Argon2id iterations
	Memory uint32 `json:"memory"` // KiB
	Lanes  uint8  `json:"lanes"`
	Master []byte `json:"master"`
}

// defaultKDF holds the Argon2id parameters of new key slots, as RFC 9106 recommends for
// memory-constrained hosts.
var stretch = slot{Passes: 3, Memory: 64 << 10, Lanes: 4}

func (h header) bound() []byte {
	return fmt.Appendf(nil, "%s %d %s %d", h.Format, h.Version, h.ID, h.Block)
}

// kdfMu serializes key derivations so that parallel requests do not multiply Argon2id's memory use.
var stretching sync.Mutex

func (s slot) box(key []byte) (fileBox, error) {
	stretching.Lock()
	defer stretching.Unlock()
	aead, err := newAEAD(argon2.IDKey(key, s.Salt, s.Passes, s.Memory, s.Lanes, 32))
	return fileBox{headerFile, aead}, err
}

// addKey adds a key slot that holds master, encrypted with key.
func (h *header) lock(master, key []byte) error {
	s := stretch
	s.Salt = make([]byte, 16)
	_, _ = rand.Read(s.Salt) // never fails
	sealer, err := s.box(key)
	if err != nil {
		return err
	}
	s.Master = sealer.aead.Seal(nil, nonce(0), master, h.bound())
	h.Keys = append(h.Keys, s)
	return nil
}

// masterKey decrypts and returns the master key, or nil for an unencrypted repository. The CLI
// matches "no key was given" in the error, so that text must not change.
func (h header) unlock(key []byte) ([]byte, error) {
	switch {
	case len(h.Keys) == 0 && len(key) == 0:
		return nil, nil
	case len(h.Keys) == 0:
		return nil, fmt.Errorf("%w: the repository is not sealed, and a key was given: what is written there could be read by anyone", ErrKey)
	case len(key) == 0:
		return nil, fmt.Errorf("%w: the repository is sealed, and no key was given", ErrKey)
	}
	for _, s := range h.Keys {
		sealer, err := s.box(key)
		if err != nil {
			return nil, err
		}
		if master, err := sealer.aead.Open(nil, nonce(0), s.Master, h.bound()); err == nil {
			return master, nil
		}
	}
	return nil, fmt.Errorf("%w: it is not the one that the repository was sealed by", ErrKey)
}

func parseHeader(data []byte) (h header, err error) {
	if len(data) > mostHeader {
		return h, fmt.Errorf("%w: it is too long", ErrDamaged)
	}
	if err := json.Unmarshal(data, &h); err != nil {
		return h, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	if h.Format == format && h.Version > version {
		return h, fmt.Errorf("it has version %d, and this vmctl knows %d: use a newer one", h.Version, version)
	}
	if h.Format != format || h.Version < 1 || h.Block < minBlock || h.Block > maxBlock || h.Block&(h.Block-1) != 0 || len(h.Keys) > mostSlots {
		return h, fmt.Errorf("%w: it does not describe a repository", ErrDamaged)
	}
	for _, s := range h.Keys { // limit the KDF cost that a forged header can impose
		if s.Passes < 1 || s.Passes > 64 || s.Memory > 1<<20 || s.Lanes < 1 || len(s.Salt) > 64 || len(s.Master) != masterSize+overhead {
			return h, fmt.Errorf("%w: its keys make no sense", ErrDamaged)
		}
	}
	return h, nil
}

func headerIn(ctx context.Context, place Place, name string) (header, error) {
	data, err := get(ctx, place, name, 0, mostHeader+1)
	if err != nil {
		return header{}, err
	}
	return parseHeader(data)
}

// readHeader returns the header, or its copy if only the copy is intact.
func readHeader(ctx context.Context, place Place) (header, error) {
	h, err := headerIn(ctx, place, headerFile)
	if errors.Is(err, ErrDamaged) || errors.Is(err, ErrNotFound) && wasMade(ctx, place) {
		if h, err := headerIn(ctx, place, headerSpare); err == nil {
			return h, nil
		}
	}
	if errors.Is(err, ErrNotFound) {
		return header{}, fmt.Errorf("%w: %s has no repository; is the disk or share mounted? A new place has to be made ready first", ErrAway, place)
	}
	if err != nil && !errors.Is(err, ErrAway) {
		err = fmt.Errorf("read %s of %s: %w", headerFile, place, err)
	}
	return h, err
}

// wasInitialized reports whether an Init has completed on the backend. An interrupted Init leaves a
// header copy whose key nobody may have.
func wasMade(ctx context.Context, place Place) bool {
	found := func(string, int64) error { return ErrExists }
	return errors.Is(place.List(ctx, workDir, found), ErrExists) || errors.Is(place.List(ctx, snapshotsDir, found), ErrExists)
}

// HeaderJSON returns the backend's current header as JSON. The result changes if the repository is
// replaced or its keys change.
func Header(ctx context.Context, place Place) ([]byte, error) {
	h, err := readHeader(ctx, place)
	if err != nil {
		return nil, err
	}
	return json.Marshal(h)
}

// repairHeader rewrites the header and its copy if either is damaged or missing.
func mendHeader(ctx context.Context, place Place) error {
	h, err := readHeader(ctx, place)
	for _, name := range []string{headerFile, headerSpare} {
		if _, bad := headerIn(ctx, place, name); err == nil && (errors.Is(bad, ErrDamaged) || errors.Is(bad, ErrNotFound)) {
			return h.put(ctx, place)
		}
	}
	return err
}

func (h header) put(ctx context.Context, place Place) error {
	data, err := json.MarshalIndent(h, "", "  ")
	if err != nil {
		return err
	}
	for _, name := range []string{headerSpare, headerFile} {
		if err := place.Put(ctx, name, append(data, '\n')); err != nil {
			return err
		}
	}
	return nil
}

// ChangeKey replaces the key that opens a repository. Data is not re-encrypted: anyone with the old
// key and an old copy of the file vmctl-repository can still read it.
func ChangeKey(ctx context.Context, place Place, old, key []byte) error {
	h, err := readHeader(ctx, place)
	if err != nil {
		return err
	}
	master, err := h.unlock(trimKey(old))
	if err != nil {
		return fmt.Errorf("change the key of %s: %w", place, err)
	}
	if key = trimKey(key); master == nil || len(key) == 0 {
		return fmt.Errorf("change the key of %s: %w: a repository is sealed from its beginning or never", place, ErrKey)
	}
	h.Keys = nil
	if err := h.lock(master, key); err != nil {
		return err
	}
	return h.put(ctx, place)
}

// NewKey returns a random key as text.
func NewKey() string {
	text := rand.Text()
	var groups []string
	for ; len(text) > 5; text = text[5:] {
		groups = append(groups, text[:5])
	}
	return strings.Join(append(groups, text), "-")
}

// trimKey removes the line ending that a key file may have.
func trimKey(key []byte) []byte { return bytes.TrimRight(key, "\r\n") }
