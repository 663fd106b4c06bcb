package convert

import (
	"context"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"path"
	"regexp"
	"strings"

	"vmctl/vm/parse"
)

var manifestLine = regexp.MustCompile(`^(SHA1|SHA256|SHA512)\s*\((.*)\)\s*=\s*([0-9a-fA-F]+)\s*$`)

type manifestEntry struct{ algorithm, digest string }

// readManifest returns the checksums in the manifest next to the description, or nil if there is no
// manifest.
func (s *ImportSource) readManifest() (map[string]manifestEntry, error) {
	if s.description == "" {
		return nil, nil
	}
	name := strings.TrimSuffix(s.description, path.Ext(s.description)) + ".mf"
	if s.dir == "" { // in an archive, the manifest may have another name
		for member := range s.members {
			if path.Ext(member) == ".mf" && path.Dir(member) == path.Dir(s.description) && !isAppleDouble(member) {
				name = member
			}
		}
	}
	text, err := s.readText(path.Base(name))
	if errors.Is(err, ErrInvalidImportSource) && text == nil {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	text, err = parse.NormalizeText(text)
	if err != nil {
		return nil, fmt.Errorf("%w: read the manifest %.100q: %w", ErrInvalidImportSource, path.Base(name), err)
	}

	all := map[string]manifestEntry{}
	for _, line := range strings.Split(string(text), "\n") {
		if m := manifestLine.FindStringSubmatch(strings.TrimSpace(line)); m != nil {
			all[m[2]] = manifestEntry{m[1], strings.ToLower(m[3])}
		}
	}
	return all, nil
}

// VerifyManifest checks the named files, normally the VM description and the disks, against the
// checksums in the OVF manifest (.mf). verified reports whether the manifest lists at least one of
// the files.
func (s *ImportSource) VerifyManifest(ctx context.Context, filenames ...string) (verified bool, err error) {
	all, err := s.readManifest()
	if err != nil {
		return false, err
	}
	for _, name := range filenames {
		want, ok := all[name]
		if !ok {
			continue
		}
		verified = true
		if err := s.verifyFile(ctx, name, want); err != nil {
			return verified, err
		}
	}
	return verified, nil
}

func (s *ImportSource) verifyFile(ctx context.Context, name string, want manifestEntry) error {
	m, err := s.find(name)
	if err != nil {
		return err
	}
	hashes := map[string]func() hash.Hash{"SHA1": sha1.New, "SHA256": sha256.New, "SHA512": sha512.New}
	h := hashes[want.algorithm]()
	if m.text != nil {
		_, _ = h.Write(m.text)
	} else {
		r, err := m.open()
		if err != nil {
			return err
		}
		defer r.Close()
		part := make([]byte, 1<<20)
		for {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			n, err := r.Read(part)
			_, _ = h.Write(part[:n])
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				return err
			}
		}
	}
	if got := hex.EncodeToString(h.Sum(nil)); got != want.digest {
		return fmt.Errorf("%w: %s has changed since the guest was exported: its %s differs from the manifest; copy or download it again",
			ErrInvalidImportSource, name, want.algorithm)
	}
	return nil
}
