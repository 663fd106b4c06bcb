package installer

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"vmctl/node/upgrade"
	"vmctl/store/durable"
)

func (h Host) packagePath(format string) string { return filepath.Join(h.StateDir, "upgrade."+format) }

// Receive stores a package of vmctl in place of the previous one, and returns its SHA-256.
func (h Host) Receive(ctx context.Context, content io.Reader) (sum string, _ error) {
	kind, err := format(ctx)
	if err = cmp.Or(err, h.checkSpace(false)); err != nil {
		return "", err
	}
	hash, files, path := sha256.New(), durable.FileSystem{}, h.packagePath(kind)
	file, err := files.WriteAtomic(path, func(file *durable.File) error {
		if _, err := io.Copy(io.MultiWriter(file, hash), content); err != nil {
			return err
		}
		_, err := versionOf(ctx, kind, path+durable.TemporarySuffix)
		return cmp.Or(err, file.Sync())
	})
	if err != nil {
		return "", err
	}
	return hex.EncodeToString(hash.Sum(nil)), cmp.Or(file.Close(), files.SyncDir(h.StateDir))
}

// Uploaded returns the path and the version of the received package, which must have the given SHA-256.
func (h Host) Uploaded(ctx context.Context, sum string) (path, version string, _ error) {
	kind, err := format(ctx)
	if err != nil {
		return "", "", err
	}
	path = h.packagePath(kind)
	if err = verify(path, sum); err == nil {
		version, err = versionOf(ctx, kind, path)
	}
	return path, version, err
}

func versionOf(ctx context.Context, format, path string) (string, error) {
	query := []string{"dpkg-deb", "--show", "--showformat=${Package} ${Version}", path}
	if format == "rpm" {
		query = []string{"rpm", "-qp", "--nomanifest", "--qf", "%{NAME} %{VERSION}", path}
	}
	out, err := output(ctx, query[0], query[1:]...)
	if err != nil {
		return "", fmt.Errorf("the host needs a .%s package: %w", format, err)
	}
	name, version, _ := strings.Cut(out, " ")
	if name != "vmctl" {
		return "", fmt.Errorf("the package is %.70q, not vmctl", name)
	}
	return upgrade.NormalizeVersion(version)
}

func verify(path, sum string) error {
	file, err := os.Open(path)
	if err != nil {
		return fmt.Errorf("read the uploaded package: %w", err)
	}
	defer file.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, file); err != nil {
		return fmt.Errorf("read the uploaded package: %w", err)
	}
	if hex.EncodeToString(hash.Sum(nil)) != sum {
		return fmt.Errorf("%s is not the uploaded package any more", path)
	}
	return nil
}
