package disk

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"vmctl/vm/sandbox"
)

// errDamaged means that an image refers to data that the file does not have.
var errDamaged = errors.New("it is damaged or incomplete: copy or download it again")

// exitCheckUnsupported is the exit code of qemu-img check for formats and subformats that it cannot
// check.
const exitCheckUnsupported = 63

// UntrustedImageConverter runs qemu-img on untrusted images, in the sandbox and with limits on its memory. The zero value finds
// qemu-img in $PATH.
type UntrustedImageConverter struct {
	Path string // path of the program; empty means "qemu-img"
}

// SourceImageSizes holds the measured sizes of a SourceImage.
type SourceImageSizes struct {
	Size     int64 // virtual size in bytes
	DataSize int64 // estimated size of a sparse copy in bytes
}

// Limits of qemu-img's address space. With a valid image, qemu-img needs about a tenth of
// maxMemory. Each backing file raises the limit by memoryPerLayer, because it has its own caches.
const (
	maxMemory      = 1 << 30
	memoryPerLayer = 64 << 20
)

// Opening an image may take openTimeout. Checking and measuring read all of its metadata, so they
// get an extra second per GiB of virtual size, up to maxScanTime.
const (
	openTimeout = 30 * time.Second
	maxScanTime = 4 * time.Hour
)

// scanContext returns a context with the timeout for reading the metadata of a disk of the given
// size.
func scanContext(ctx context.Context, size int64) (context.Context, context.CancelFunc) {
	seconds := min(size>>30, int64(maxScanTime/time.Second))
	return context.WithTimeoutCause(ctx, openTimeout+time.Duration(seconds)*time.Second, errors.New("timed out reading its metadata"))
}

// sourceArgument is a placeholder in a qemu-img command line. runLimited replaces it with the json:
// filename of the source image.
const sourceArgument = "SOURCE"

// runLimited runs qemu-img with a memory limit on the untrusted image s, which may be nil. access lists
// what it needs besides. The process is killed when ctx is done.
func (t UntrustedImageConverter) runLimited(ctx context.Context, s *SourceImage, access sandbox.Access, stdout io.Writer, args ...string) (code int, err error) {
	g, memoryLimit := &graph{}, int64(maxMemory)
	if s != nil {
		if g, err = openGraph(*s); err != nil {
			return -1, err
		}
		defer g.close()
		args[slices.Index(args, sourceArgument)] = g.name
		for layer := s.Backing; layer != nil; layer = layer.Backing {
			memoryLimit += memoryPerLayer
		}
	}
	if opensRBD(args[len(args)-1]) { // librbd starts dozens of threads
		memoryLimit += maxMemory
	}
	var stderr sandbox.Output
	access.Inherited, access.Read = g.files, slices.Concat(access.Read, g.named)
	tool := sandbox.Tool{Program: cmp.Or(t.Path, "qemu-img"), Args: args, Access: access, Stdout: stdout, Stderr: &stderr, MaxMemory: memoryLimit}
	tool.HasUntrustedInput = s != nil
	if args[0] == "info" {
		tool.MaxCPUTime = openTimeout
	}
	err = tool.Run(ctx)
	switch {
	case ctx.Err() != nil:
		return -1, fmt.Errorf("qemu-img %s: %w", args[0], context.Cause(ctx))
	case err == nil:
		return 0, nil
	case errors.Is(err, sandbox.ErrRequired):
		return -1, err
	}
	code = -1
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
		code = exit.ExitCode()
	}
	first, _, _ := strings.Cut(strings.TrimSpace(stderr.String()), "\n")
	if at := strings.LastIndex(first, "}': "); at >= 0 { // strip the json: filename
		first = first[at+4:]
	}
	return code, fmt.Errorf("qemu-img %s: %w: %.300s", args[0], err, g.restorePaths(strings.TrimPrefix(first, "qemu-img: ")))
}

// CheckAndMeasure measures an image and checks that every layer contains all the data it refers to.
func (t UntrustedImageConverter) CheckAndMeasure(ctx context.Context, s SourceImage) (sizes SourceImageSizes, err error) {
	if s.isDifferencing() {
		if sizes, err = t.CheckAndMeasure(ctx, *s.Backing); err != nil {
			return sizes, err
		}
		return examineDifferencing(ctx, s, sizes)
	}
	for layer := &s; layer != nil; layer = layer.Backing {
		if layer.isDifferencing() {
			return sizes, fmt.Errorf("%s is a differencing image below one of another format: remove the guest's snapshots first", layer.Path)
		}
	}
	if sizes, err = t.checkLayer(ctx, s); err != nil {
		return sizes, err
	}
	for layer := s.Backing; layer != nil; layer = layer.Backing {
		if _, err := t.checkLayer(ctx, *layer); err != nil {
			return sizes, fmt.Errorf("it is based on a file that cannot be used: %s: %w", layer.Path, err)
		}
	}
	ctx, cancel := scanContext(ctx, sizes.Size)
	defer cancel()
	windows, _ := s.windows(ctx)
	required := int64(0)
	for _, s.window = range windows {
		var measured struct {
			Required int64 `json:"required"`
		}
		if _, err := t.runJSON(ctx, s, &measured, "measure", "-U", "--output=json", "-O", "qcow2", sourceArgument); err != nil {
			return sizes, err
		}
		required += measured.Required
	}
	if s.Format == "vhdx" { // qemu-img does not see VHDX holes
		required = min(required, sizes.DataSize)
	}
	return SourceImageSizes{Size: sizes.Size, DataSize: required}, nil
}

// checkLayer checks the image s for damage, ignoring its backing files. DataSize in the result is
// the space allocated to the file.
func (t UntrustedImageConverter) checkLayer(ctx context.Context, s SourceImage) (image SourceImageSizes, err error) {
	s.Backing = nil
	var info struct {
		Size   int64 `json:"virtual-size"`
		Taken  int64 `json:"actual-size"`
		Detail struct {
			Data struct {
				Corrupt bool `json:"corrupt"`
			} `json:"data"`
		} `json:"format-specific"`
	}
	opening, cancel := scanContext(ctx, 0)
	defer cancel()
	code, err := t.runJSON(opening, s, &info, "info", "-U", "--output=json", sourceArgument)
	if code > 0 && err != nil && !strings.Contains(strings.ToLower(err.Error()), "support") {
		return image, fmt.Errorf("%w (%w)", errDamaged, err)
	}
	if err != nil {
		return image, err
	}
	ctx, cancel = scanContext(ctx, info.Size)
	defer cancel()
	switch {
	case info.Size <= 0:
		err = errors.New("its virtual size is zero")
	case info.Detail.Data.Corrupt:
		err = errors.New(`it is marked as damaged, try "qemu-img check -r all" on a copy`)
	case s.Format == "vdi": // qemu-img does not notice missing blocks
		_, err = examineDifferencing(ctx, s, SourceImageSizes{})
	case slices.Contains([]string{"qcow2", "qed", "vmdk", "vhdx"}, s.Format):
		var found struct {
			Corruptions int64 `json:"corruptions"`
		}
		code, checkErr := t.runJSON(ctx, s, &found, "check", "-U", "--output=json", sourceArgument)
		if ctx.Err() != nil {
			err = context.Cause(ctx)
		} else if code != exitCheckUnsupported && checkErr != nil || found.Corruptions > 0 {
			err = errors.Join(errDamaged, checkErr)
		}
	}
	return SourceImageSizes{Size: info.Size, DataSize: info.Taken}, err
}

// runJSON runs qemu-img and decodes its JSON output, which qemu-img may also print when it fails.
func (t UntrustedImageConverter) runJSON(ctx context.Context, s SourceImage, result any, args ...string) (code int, err error) {
	out := sandbox.Output{Limit: maxReport}
	code, err = t.runLimited(ctx, &s, sandbox.Access{}, &out, args...)
	if json.Unmarshal(out.Bytes(), result) == nil {
		err = nil
	} else if err == nil {
		err = fmt.Errorf("unexpected output from qemu-img %s", args[0])
	}
	return code, err
}

// CopyToRaw copies an image to a zeroed raw disk of the same size and syncs it. onProgress receives
// the fraction completed.
func (t UntrustedImageConverter) CopyToRaw(ctx context.Context, s SourceImage, targetPath string, onProgress func(fraction float64)) (err error) {
	if !s.isDifferencing() {
		err = t.Convert(ctx, s, targetPath, "raw", onProgress)
	} else if err = t.CopyToRaw(ctx, *s.Backing, targetPath, onProgress); err == nil {
		err = applyDifferencing(ctx, s, targetPath)
		err = cmp.Or(err, s.CheckUnchanged())
	}
	if err != nil {
		return err
	}
	return Sync(targetPath)
}

// Convert copies an image that QEMU can read to a blank disk that is large enough. It stops before
// the file system is full, whatever size the image claims to have, and fails if the image changes meanwhile.
func (t UntrustedImageConverter) Convert(ctx context.Context, s SourceImage, targetPath, targetFormat string, onProgress func(fraction float64)) error {
	access, err := QEMUImg{}.accessFor(ctx, fills(targetPath))
	if err != nil {
		return err
	}
	err = withFreeSpaceReserve(ctx, filepath.Dir(targetPath), func(ctx context.Context) error {
		windows, total := s.windows(ctx)
		if len(windows) == 1 || !utf8.ValidString(targetPath) { // JSON cannot represent a path that is not UTF-8
			return t.convert(ctx, s, access, qemuName(targetPath), targetFormat, onProgress)
		}
		done := int64(0)
		for _, s.window = range windows {
			node := map[string]any{"driver": targetFormat, "file": ProtocolNode(targetPath)}
			target, _ := json.Marshal(s.window.options(node)) // strings and numbers cannot fail to marshal
			length := cmp.Or(s.window.length, total-done)
			report := func(fraction float64) { onProgress((float64(done) + fraction*float64(length)) / float64(total)) }
			if err := t.convert(ctx, s, access, "json:"+string(target), "raw", report); err != nil {
				return err
			}
			done += length
		}
		return nil
	})
	if err != nil {
		return err
	}
	return s.CheckUnchanged()
}

func (t UntrustedImageConverter) convert(ctx context.Context, s SourceImage, access sandbox.Access, target, format string, onProgress func(float64)) error {
	cache := "unsafe" // the caller syncs a file
	if opensRBD(target) {
		cache = "none"
	}
	_, err := t.runLimited(ctx, &s, access, &progressParser{onProgress: onProgress},
		"convert", "-p", "-n", "-t", cache, "--target-is-zero", "-O", format, sourceArgument, target)
	return err
}

// progressParser parses the output of qemu-img -p: " (12.50/100%)", separated by carriage returns.
type progressParser struct {
	onProgress func(part float64)
	rest       []byte
}

func (p *progressParser) Write(output []byte) (int, error) {
	p.rest = append(p.rest, output...)
	for {
		before, after, ok := bytes.Cut(p.rest, []byte("/100%)"))
		if !ok {
			break
		}
		if _, number, ok := bytes.Cut(before, []byte("(")); ok {
			if percent, err := strconv.ParseFloat(string(number), 64); err == nil {
				p.onProgress(percent / 100)
			}
		}
		p.rest = after
	}
	p.rest = append([]byte(nil), p.rest[max(0, len(p.rest)-64):]...)
	return len(output), nil
}
