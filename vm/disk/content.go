package disk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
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

// WriteContents durably writes data at an offset of a disk that no QEMU has open.
func (t QEMUImg) WriteContents(ctx context.Context, path, format string, offset int64, data []byte) error {
	if err := checkFormat(format); err != nil {
		return fmt.Errorf("write to disk %s: %w", path, err)
	}
	write := fmt.Sprintf("write -q -s /dev/stdin %d %d", offset, len(data))
	command := exec.CommandContext(ctx, t.qemuIO(), "-f", format, "-c", write, "-c", "flush", qemuName(path))
	command.Stdin = bytes.NewReader(data)
	if out, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("write to disk %s: qemu-io: %w: %s", path, err, bytes.TrimSpace(out))
	}
	return nil
}
