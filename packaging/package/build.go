package packages

import (
	"bytes"
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// BuildOptions configures Build.
type BuildOptions struct {
	ModuleRoot string    // module root directory
	Version    string    // in `git describe` format; if empty, git is asked
	OutputDir  string    // output directory, created if necessary
	Log        io.Writer // receives progress messages; may be nil
}

// BuildResult holds the paths and versions of the built packages.
type BuildResult struct {
	Deb, RPM string
	Program  string // the version that `vmctl --version` prints
	Version  string // the package version
}

// verbatimFiles lists the source files that are copied to the staging directory unchanged.
var verbatimFiles = []string{
	"LICENSE",
	"packaging/systemd/vmctl.service", "packaging/systemd/vmctl-witness.service",
	"packaging/package/files/vmctl.yaml", "packaging/package/files/vmctl.bash", "packaging/package/files/copyright",
	"packaging/package/files/needrestart.conf",
	"packaging/package/files/alerts.yml", "packaging/package/files/dashboard.json",
	"packaging/package/scripts/deb-postinst", "packaging/package/scripts/deb-prerm", "packaging/package/scripts/deb-postrm",
	"packaging/package/scripts/rpm-post", "packaging/package/scripts/rpm-preun", "packaging/package/scripts/rpm-postun",
	"packaging/package/nfpm.yaml",
}

// Build compiles vmctl and builds both packages. It needs Go, network access on first use to
// install nfpm, and git to derive a default version and date.
func Build(ctx context.Context, opts BuildOptions) (BuildResult, error) {
	if opts.Log == nil {
		opts.Log = io.Discard
	}
	if opts.Version == "" {
		opts.Version = gitDescribe(ctx, opts.ModuleRoot)
	}
	date, err := sourceDate(ctx, opts.ModuleRoot)
	if err != nil {
		return BuildResult{}, err
	}
	p := BuildResult{Program: opts.Version}
	if p.Version, err = packageVersion(opts.Version, date); err != nil {
		return p, err
	}
	stage, err := os.MkdirTemp("", "vmctl-package")
	if err != nil {
		return p, fmt.Errorf("create the staging directory: %w", err)
	}
	defer os.RemoveAll(stage)
	if err := populateStage(ctx, opts, stage, date); err != nil {
		return p, err
	}
	if err := os.MkdirAll(opts.OutputDir, 0o755); err != nil {
		return p, fmt.Errorf("create the output directory: %w", err)
	}
	p.Deb = filepath.Join(opts.OutputDir, "vmctl_"+p.Version+"_amd64.deb")
	p.RPM = filepath.Join(opts.OutputDir, "vmctl-"+p.Version+"-1.x86_64.rpm")
	return p, runPackager(ctx, opts, stage, date, p)
}

// populateStage creates every file that nfpm.yaml refers to in the staging directory.
func populateStage(ctx context.Context, o BuildOptions, stage string, date time.Time) error {
	for _, name := range verbatimFiles {
		data, err := os.ReadFile(filepath.Join(o.ModuleRoot, name))
		if err != nil {
			return fmt.Errorf("copy a file to the staging directory: %w", err)
		}
		if err := os.WriteFile(filepath.Join(stage, filepath.Base(name)), data, 0o644); err != nil {
			return fmt.Errorf("copy a file to the staging directory: %w", err)
		}
	}
	if err := stageDocs(o.ModuleRoot, stage); err != nil {
		return err
	}
	program := filepath.Join(stage, "vmctl")
	if err := compile(ctx, o, program); err != nil {
		return err
	}
	page, err := renderManPage(ctx, program, o.ModuleRoot, date)
	if err != nil {
		return err
	}
	var compressed bytes.Buffer
	z, _ := gzip.NewWriterLevel(&compressed, gzip.BestCompression) // the gzip header has no name or timestamp, so the output is reproducible
	_, _ = z.Write(page)
	_ = z.Close()
	if err := os.WriteFile(filepath.Join(stage, "vmctl.8.gz"), compressed.Bytes(), 0o644); err != nil {
		return fmt.Errorf("write the manual page: %w", err)
	}
	notices, err := thirdPartyLicences(ctx, o.ModuleRoot)
	if err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(stage, "THIRD-PARTY"), notices, 0o644); err != nil {
		return fmt.Errorf("write the third-party licences: %w", err)
	}
	return nil
}

// targetEnv makes go build and go list use the platform of the .deb and .rpm, linux/amd64.
var targetEnv = []string{"CGO_ENABLED=0", "GOOS=linux", "GOARCH=amd64", "GOAMD64=v1", "GOFLAGS="}

// noDWARFFlag turns off debug information, as the Makefile does, because the linker would strip it
// anyway.
const noDWARFFlag = "-gcflags=all=-dwarf=false"

func compile(ctx context.Context, o BuildOptions, program string) error {
	// Without -buildvcs=false, an untracked file would change the binary.
	cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-buildvcs=false", noDWARFFlag,
		"-ldflags", "-s -w -X vmctl/node/cli.version="+o.Version, "-o", program, ".")
	cmd.Dir = o.ModuleRoot
	cmd.Env = append(os.Environ(), targetEnv...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("compile vmctl: %w: %s", err, strings.TrimSpace(string(out)))
	}
	return nil
}

func runPackager(ctx context.Context, o BuildOptions, stage string, date time.Time, p BuildResult) error {
	program, err := ensureNfpm(ctx, o.ModuleRoot, o.Log)
	if err != nil {
		return err
	}
	for packager, file := range map[string]string{"deb": p.Deb, "rpm": p.RPM} {
		absolute, err := filepath.Abs(file)
		if err != nil {
			return fmt.Errorf("build %s: %w", file, err)
		}
		cmd := exec.CommandContext(ctx, program, "package", "--config", "nfpm.yaml", "--packager", packager, "--target", absolute)
		cmd.Dir = stage
		cmd.Env = append(os.Environ(), "VERSION="+p.Version, "SOURCE_DATE_EPOCH="+strconv.FormatInt(date.Unix(), 10))
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("build %s: %w: %s", file, err, strings.TrimSpace(string(out)))
		}
	}
	return nil
}
