package disk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
)

// ReadContents returns the guest-visible contents of a small disk, which must not be written
// meanwhile. scratchDir is a directory private to the caller.
func (t QEMUImg) ReadContents(ctx context.Context, path, format, scratchDir string) ([]byte, error) {
	if format == "raw" {
		return os.ReadFile(path)
	}
	raw := filepath.Join(scratchDir, "content.raw")
	if _, _, err := t.run(ctx, "convert", "-U", "-f", format, "-O", "raw", path, raw); err != nil {
		return nil, fmt.Errorf("read disk %s: %w", path, err)
	}
	content, err := os.ReadFile(raw)
	return content, errors.Join(err, os.Remove(raw))
}
