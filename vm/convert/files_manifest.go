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
)

var sumLine = regexp.MustCompile(`^(SHA1|SHA256|SHA512)\s*\((.*)\)\s*=\s*([0-9a-fA-F]+)\s*$`)

type sum struct{ kind, want string }

// readManifest returns the checksums in the manifest next to the description, or nil if there is no
// manifest.
func (s *Set) sums() (map[string]sum, error) {
	if s.about == "" {
		return nil, nil
	}
	name := strings.TrimSuffix(s.about, path.Ext(s.about)) + ".mf"
	if s.dir == "" { // in an archive, the manifest may have another name
		for member := range s.members {
			if path.Ext(member) == ".mf" && path.Dir(member) == path.Dir(s.about) && !ignored(member) {
				name = member
			}
		}
	}
	text, err := s.small(path.Base(name))
	if errors.Is(err, FilesErrBad) && text == nil {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	all := map[string]sum{}
	for _, line := range strings.Split(string(text), "\n") {
		if m := sumLine.FindStringSubmatch(strings.TrimSpace(line)); m != nil {
			all[m[2]] = sum{m[1], strings.ToLower(m[3])}
		}
	}
	return all, nil
}

// VerifyManifest compares the named files, which are the description and disks, with the manifest.
// verified reports whether the manifest lists at least one of them.
func (s *Set) Check(ctx context.Context, names ...string) (known bool, err error) {
	all, err := s.sums()
	if err != nil {
		return false, err
	}
	for _, name := range names {
		want, ok := all[name]
		if !ok {
			continue
		}
		known = true
		if err := s.check(ctx, name, want); err != nil {
			return known, err
		}
	}
	return known, nil
}

func (s *Set) check(ctx context.Context, name string, want sum) error {
	m, err := s.find(name)
	if err != nil {
		return err
	}
	kinds := map[string]func() hash.Hash{"SHA1": sha1.New, "SHA256": sha256.New, "SHA512": sha512.New}
	h := kinds[want.kind]()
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
	if got := hex.EncodeToString(h.Sum(nil)); got != want.want {
		return fmt.Errorf("%w: %s is not as it was when the guest was exported: its %s differs from that in the manifest; copy or download it again", FilesErrBad, name, want.kind)
	}
	return nil
}
