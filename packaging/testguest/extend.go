package testguest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
)

// WriteExtendedInitrd writes to path a copy of the image's initramfs in which the given files from
// the host are added or replaced.
func (i Image) WriteExtendedInitrd(path string, hostPathByGuestPath map[string]string) error {
	extra := &bytes.Buffer{}
	archive := &cpio{out: extra}
	archive.addTree(hostPathByGuestPath)
	archive.add("TRAILER!!!", 0, nil)
	base, err := os.ReadFile(i.Initrd)
	if err = errors.Join(err, archive.err); err != nil {
		return fmt.Errorf("extend the test guest: %w", err)
	}
	// The kernel extracts concatenated archives in order, so later files override earlier ones.
	for len(base)%4 != 0 {
		base = append(base, 0)
	}
	return os.WriteFile(path, append(base, extra.Bytes()...), 0o644)
}

// BuildLoadGeneratorImage is like Build, but replaces the workload with the benchmarks' load generator
// (command burden) and adds Debian's sqlite3. It writes the resulting initramfs to outDir.
func BuildLoadGeneratorImage(ctx context.Context, cacheDir, outDir string) (Image, error) {
	image, err := Build(ctx, cacheDir)
	if err != nil {
		return Image{}, err
	}
	burden := filepath.Join(outDir, "burden")
	if err := run(ctx, "", []string{"CGO_ENABLED=0"}, "go", "build", "-trimpath", "-ldflags", "-s -w", "-o", burden, "vmctl/packaging/testguest/burden"); err != nil {
		return Image{}, fmt.Errorf("build the burden: %w", err)
	}
	files, err := fetchProgram(ctx, filepath.Join(outDir, "sqlite3"), "sqlite3", "usr/bin/sqlite3")
	if err != nil {
		return Image{}, err
	}
	files["bin/workload"] = burden
	base := image
	image.Initrd = filepath.Join(outDir, "initrd")
	return image, base.WriteExtendedInitrd(image.Initrd, files)
}
