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
	formatName     = "vmctl repository"
	formatVersion  = 1
	masterKeySize  = 32
	maxHeaderSize  = 64 << 10
	maxKeySlots    = 64
	headerFile     = "vmctl-repository" // written after the header's backup copy
	headerCopyFile = "vmctl-repository.copy"
)

// header describes a repository. The header is not secret, but its format, version, ID and block
// size are authenticated together with the encrypted master key.
type header struct {
	Format  string    `json:"format"`
	Version int       `json:"version"`
	ID      string    `json:"id"`
	Block   int       `json:"block"` // block size in bytes
	Created time.Time `json:"made"`
	Keys    []keySlot `json:"keys,omitempty"` // empty without encryption
}

// keySlot holds the master key, encrypted with a key derived from the user's key.
type keySlot struct {
	Salt   []byte `json:"salt"`
	Passes uint32 `json:"passes"` // Argon2id iterations
	Memory uint32 `json:"memory"` // KiB
	Lanes  uint8  `json:"lanes"`
	Master []byte `json:"master"`
}

// defaultKDF holds the Argon2id parameters of new key slots, as RFC 9106 recommends for
// memory-constrained hosts.
var defaultKDF = keySlot{Passes: 3, Memory: 64 << 10, Lanes: 4}

func (h header) additionalData() []byte {
	return fmt.Appendf(nil, "%s %d %s %d", h.Format, h.Version, h.ID, h.Block)
}

// kdfMu serializes key derivations so that parallel requests do not multiply Argon2id's memory use.
var kdfMu sync.Mutex

func (s keySlot) deriveEnvelope(key []byte) (fileEnvelope, error) {
	kdfMu.Lock()
	defer kdfMu.Unlock()
	aead, err := newAEAD(argon2.IDKey(key, s.Salt, s.Passes, s.Memory, s.Lanes, 32))
	return fileEnvelope{headerFile, aead}, err
}

// addKey adds a key slot that holds master, encrypted with key.
func (h *header) addKey(master, key []byte) error {
	s := defaultKDF
	s.Salt = make([]byte, 16)
	_, _ = rand.Read(s.Salt) // never fails
	sealer, err := s.deriveEnvelope(key)
	if err != nil {
		return err
	}
	s.Master = sealer.aead.Seal(nil, nonce(0), master, h.additionalData())
	h.Keys = append(h.Keys, s)
	return nil
}

// masterKey decrypts and returns the master key, or nil for an unencrypted repository.
func (h header) masterKey(key []byte) ([]byte, error) {
	switch {
	case len(h.Keys) == 0 && len(key) == 0:
		return nil, nil
	case len(h.Keys) == 0:
		return nil, fmt.Errorf("%w: a key was given, but the repository is not encrypted: anyone could read what is written there", ErrWrongKey)
	case len(key) == 0:
		return nil, fmt.Errorf("%w: the repository is encrypted, and no key was given", ErrWrongKey)
	}
	for _, s := range h.Keys {
		sealer, err := s.deriveEnvelope(key)
		if err != nil {
			return nil, err
		}
		if master, err := sealer.aead.Open(nil, nonce(0), s.Master, h.additionalData()); err == nil {
			return master, nil
		}
	}
	return nil, fmt.Errorf("%w: the repository was encrypted with a different key", ErrWrongKey)
}

func parseHeader(data []byte) (h header, err error) {
	if len(data) > maxHeaderSize {
		return h, fmt.Errorf("%w: the header is too long", ErrDamaged)
	}
	if err := json.Unmarshal(data, &h); err != nil {
		return h, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	if h.Format == formatName && h.Version > formatVersion {
		return h, fmt.Errorf("the repository has format version %d, and this vmctl supports up to %d: upgrade vmctl", h.Version, formatVersion)
	}
	if h.Format != formatName || h.Version < 1 || h.Block < minBlockSize || h.Block > maxBlockSize || h.Block&(h.Block-1) != 0 || len(h.Keys) > maxKeySlots {
		return h, fmt.Errorf("%w: the header does not describe a repository", ErrDamaged)
	}
	for _, s := range h.Keys { // limit the KDF cost that a forged header can impose
		if s.Passes < 1 || s.Passes > 64 || s.Memory > 1<<20 || s.Lanes < 1 || len(s.Salt) > 64 || len(s.Master) != masterKeySize+envelopeOverhead {
			return h, fmt.Errorf("%w: the header has an invalid key slot", ErrDamaged)
		}
	}
	return h, nil
}

func readHeaderFile(ctx context.Context, backend Backend, name string) (header, error) {
	data, err := readRange(ctx, backend, name, 0, maxHeaderSize+1)
	if err != nil {
		return header{}, err
	}
	return parseHeader(data)
}

// readHeader returns the repository header. It falls back to the header's backup copy if only that
// copy is intact.
func readHeader(ctx context.Context, backend Backend) (header, error) {
	h, err := readHeaderFile(ctx, backend, headerFile)
	if errors.Is(err, ErrDamaged) || errors.Is(err, ErrNotFound) && wasInitialized(ctx, backend) {
		if h, err := readHeaderFile(ctx, backend, headerCopyFile); err == nil {
			return h, nil
		}
	}
	if errors.Is(err, ErrNotFound) {
		return header{}, fmt.Errorf("%w: %s %w; is the disk or share mounted? "+
			"A new backup target must be initialized first", ErrUnreachable, backend, ErrNoRepository)
	}
	if err != nil && !errors.Is(err, ErrUnreachable) {
		err = fmt.Errorf("read %s from %s: %w", headerFile, backend, err)
	}
	return h, err
}

// wasInitialized reports whether Init has completed on the backend, judging by whether work/ or
// snapshots/ has any file. The header's backup copy is no proof: an interrupted Init leaves that
// file behind, and its key may have been lost.
func wasInitialized(ctx context.Context, backend Backend) bool {
	found := func(string, int64) error { return ErrExists }
	return errors.Is(backend.List(ctx, workDir, found), ErrExists) || errors.Is(backend.List(ctx, snapshotsDir, found), ErrExists)
}

// HeaderJSON reads the repository's header file, which holds its ID and encrypted master key, and
// returns it as JSON. The result changes if the repository is replaced or its keys change.
func HeaderJSON(ctx context.Context, backend Backend) ([]byte, error) {
	h, err := readHeader(ctx, backend)
	if !errors.Is(err, ErrUnreachable) {
		files := readRottenHeaders(ctx, backend)
		if files != nil {
			return json.Marshal(files)
		}
	}
	if err != nil {
		return nil, err
	}
	return json.Marshal(h)
}

// HeaderJSON returns what the function HeaderJSON returned when the repository was opened.
func (r *Repository) HeaderJSON() ([]byte, error) {
	if r.rottenHeaders != nil {
		return json.Marshal(r.rottenHeaders)
	}
	return json.Marshal(r.header)
}

func (h header) put(ctx context.Context, backend Backend) error {
	data, err := json.MarshalIndent(summedHeader{h, h.checksum()}, "", "  ")
	if err != nil {
		return err
	}
	for _, name := range []string{headerCopyFile, headerFile} {
		if err := backend.Put(ctx, name, append(data, '\n')); err != nil {
			return err
		}
	}
	return nil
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
