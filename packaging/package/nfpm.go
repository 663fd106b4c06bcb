package packages

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// nfpm is pinned, because another version may produce different bytes.
const (
	nfpmModule  = "github.com/goreleaser/nfpm/v2/cmd/nfpm"
	nfpmVersion = "v2.49.1"
)

// ensureNfpm returns the path of the cached nfpm binary, which it installs on first use.
func ensureNfpm(ctx context.Context, root string, log io.Writer) (string, error) {
	dir := filepath.Join(root, ".cache", "nfpm-"+nfpmVersion)
	program := filepath.Join(dir, "nfpm")
	if _, err := os.Stat(program); err == nil {
		return program, nil
	}
	fmt.Fprintf(log, "building nfpm %s (first use only)\n", nfpmVersion)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", fmt.Errorf("create the nfpm cache directory: %w", err)
	}
	// Install into a temporary directory and rename, because another build may be installing nfpm
	// concurrently.
	tempDir, err := os.MkdirTemp(dir, "new")
	if err != nil {
		return "", fmt.Errorf("create the nfpm cache directory: %w", err)
	}
	defer os.RemoveAll(tempDir)
	cmd := exec.CommandContext(ctx, "go", "install", nfpmModule+"@"+nfpmVersion)
	cmd.Dir = tempDir
	// nfpm runs on this machine, regardless of the packages' target platform.
	cmd.Env = append(os.Environ(), "GOBIN="+tempDir, "GOFLAGS=-trimpath "+noDWARFFlag, "GOOS=", "GOARCH=", "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("install nfpm %s: %w: %s", nfpmVersion, err, lastLine(out))
	}
	if err := os.Rename(filepath.Join(tempDir, "nfpm"), program); err != nil {
		return "", fmt.Errorf("install nfpm: %w", err)
	}
	return program, nil
}

func lastLine(out []byte) string {
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	return lines[len(lines)-1]
}
