package packages

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// BuildOptions configures Build.
type BuildOptions struct {
	ModuleRoot string    // module root directory
	Version    string    // such as 1.2.3 or v1.2.3-rc1; if empty, the version of the sources
	OutputDir  string    // output directory, created if necessary
	Log        io.Writer // receives progress messages; may be nil
}

// BuildResult holds the paths and versions of the built packages.
type BuildResult struct {
	Deb, RPM string
	Binary   string // the bare witness
	Program  string // the version that `vmctl --version` prints
	Version  string // the package version
}

// verbatimFiles lists the source files that are copied to the staging directory unchanged.
var verbatimFiles = []string{
	"LICENSE",
	"packaging/systemd/vmctl.service", "packaging/systemd/vmctl-witness.service",
	"packaging/package/files/vmctl.yaml", "packaging/package/files/copyright",
	"node/cli/completion/vmctl.bash", "node/cli/completion/vmctl.zsh", "node/cli/completion/vmctl.fish",
	"packaging/package/files/needrestart.conf", "packaging/package/files/swtpm.apparmor",
	"packaging/package/files/alerts.yml", "packaging/package/files/dashboard.json",
	"packaging/package/scripts/deb-postinst", "packaging/package/scripts/deb-prerm", "packaging/package/scripts/deb-postrm",
	"packaging/package/scripts/rpm-post", "packaging/package/scripts/rpm-preun", "packaging/package/scripts/rpm-postun",
	"packaging/package/nfpm.yaml",
}

// Build compiles vmctl and builds both packages. It needs Go, network access on first use to
// install nfpm, and git for the time and the hash of the commit.
func Build(ctx context.Context, opts BuildOptions) (BuildResult, error) {
	p, stage, date, err := prepareBuild(ctx, &opts, verbatimFiles)
	if stage != "" {
		defer os.RemoveAll(stage)
	}
	if err == nil {
		err = populateStage(ctx, opts, stage, date)
	}
	if err != nil {
		return p, err
	}
	p.Deb = filepath.Join(opts.OutputDir, "vmctl_"+p.Version+"_amd64.deb")
	p.RPM = filepath.Join(opts.OutputDir, "vmctl-"+p.Version+"-1.x86_64.rpm")
	return p, runPackager(ctx, opts, stage, date, p, "nfpm.yaml")
}

// prepareBuild fills in the default options, and creates a staging directory with the given files and the
// third-party licences. The caller must remove that directory, also after an error.
func prepareBuild(ctx context.Context, opts *BuildOptions, files []string) (p BuildResult, stage string, date time.Time, err error) {
	if opts.Log == nil {
		opts.Log = io.Discard
	}
	if opts.Version == "" {
		if opts.Version, err = sourceVersion(ctx, opts.ModuleRoot); err != nil {
			return p, "", date, err
		}
	}
	p.Program = opts.Version
	if date, err = sourceDate(ctx, opts.ModuleRoot); err != nil {
		return p, "", date, err
	}
	if p.Version, err = packageVersion(opts.Version); err != nil {
		return p, "", date, err
	}
	fmt.Fprintln(opts.Log, "collecting the licences of the libraries")
	notices, err := thirdPartyLicences(ctx, opts.ModuleRoot)
	if err != nil {
		return p, "", date, err
	}
	if stage, err = os.MkdirTemp("", "vmctl-package"); err != nil {
		return p, "", date, fmt.Errorf("create the staging directory: %w", err)
	}
	err = errors.Join(os.MkdirAll(opts.OutputDir, 0o755), os.WriteFile(filepath.Join(stage, "THIRD-PARTY"), notices, 0o644))
	changelog := fmt.Appendf(nil, "vmctl (%s) stable; urgency=medium\n\n  * See CHANGELOG.md in the package vmctl.\n\n -- The vmctl authors <vmctl@localhost>  %s\n",
		p.Version, date.UTC().Format(time.RFC1123Z))
	err = errors.Join(err, writeGzipped(filepath.Join(stage, "changelog.gz"), changelog))
	for _, name := range append([]string{"packaging/package/files/lintian-overrides"}, files...) {
		err = errors.Join(err, copyFile(filepath.Join(opts.ModuleRoot, name), filepath.Join(stage, filepath.Base(name)), 0o644))
	}
	return p, stage, date, err
}

func copyFile(from, to string, mode os.FileMode) error {
	data, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	return os.WriteFile(to, data, mode)
}

// populateStage adds the generated files that nfpm.yaml refers to.
func populateStage(ctx context.Context, o BuildOptions, stage string, date time.Time) error {
	if err := stageDocs(o.ModuleRoot, stage); err != nil {
		return err
	}
	program := filepath.Join(stage, "vmctl")
	if err := compile(ctx, o, program, "."); err != nil {
		return err
	}
	page, err := renderManPage(ctx, program, o.ModuleRoot, date)
	if err != nil {
		return err
	}
	return writeGzipped(filepath.Join(stage, "vmctl.8.gz"), page)
}

func writeGzipped(path string, data []byte) error {
	var compressed bytes.Buffer
	z, _ := gzip.NewWriterLevel(&compressed, gzip.BestCompression) // the gzip header has no name or timestamp, so the output is reproducible
	_, _ = z.Write(data)
	_ = z.Close()
	return os.WriteFile(path, compressed.Bytes(), 0o644)
}

// targetEnv makes go build and go list use the platform of the .deb and .rpm, linux/amd64.
var targetEnv = []string{"CGO_ENABLED=0", "GOOS=linux", "GOARCH=amd64", "GOAMD64=v1", "GOFLAGS="}

// noDWARFFlag turns off debug information, as the Makefile does, because the linker would strip it
// anyway.
const noDWARFFlag = "-gcflags=all=-dwarf=false"

func compile(ctx context.Context, o BuildOptions, program, mainPackage string, env ...string) error {
	fmt.Fprintln(o.Log, "compiling", mainPackage, strings.Join(env, " "), "(minutes, the first time)")
	// Without -buildvcs=false, an untracked file would change the binary.
	cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-buildvcs=false", noDWARFFlag,
		"-ldflags", "-s -w -X vmctl/node/version.override="+o.Version, "-o", program, mainPackage)
	cmd.Dir = o.ModuleRoot
	cmd.Env = slices.Concat(os.Environ(), targetEnv, env)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("compile vmctl: %w: %s", err, strings.TrimSpace(string(out)))
	}
	return nil
}

// backdate makes the packages reproducible, because nfpm copies the times of the files in a tree.
func backdate(dir string, date time.Time) error {
	return filepath.WalkDir(dir, func(path string, _ os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return os.Chtimes(path, date, date)
	})
}

func runPackager(ctx context.Context, o BuildOptions, stage string, date time.Time, p BuildResult, config string, env ...string) error {
	program, err := ensureNfpm(ctx, o.ModuleRoot, o.Log)
	if err != nil {
		return err
	}

	err = backdate(stage, date)
	if err != nil {
		return fmt.Errorf("set the time of the staged files: %w", err)
	}

	for packager, file := range map[string]string{"deb": p.Deb, "rpm": p.RPM} {
		fmt.Fprintln(o.Log, "packing", filepath.Base(file))
		absolute, err := filepath.Abs(file)
		if err != nil {
			return fmt.Errorf("build %s: %w", file, err)
		}
		cmd := exec.CommandContext(ctx, program, "package", "--config", config, "--packager", packager, "--target", absolute)
		cmd.Dir = stage
		cmd.Env = append(append(os.Environ(), env...), "VERSION="+p.Version, "SOURCE_DATE_EPOCH="+strconv.FormatInt(date.Unix(), 10))
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("build %s: %w: %s", file, err, strings.TrimSpace(string(out)))
		}
	}
	return nil
}
