package testguest

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// writeInitrd writes an initramfs with busybox, the workload, the kernel modules and the init
// script.
func writeInitrd(path string, modules []string, workload string) (err error) {
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	// The archive is not compressed, because decompression is slow under emulation.
	buffer := bufio.NewWriter(file)
	archive := &cpio{out: buffer}
	for _, dir := range []string{"bin", "sbin", "proc", "sys", "dev", "data", "modules", "run"} {
		archive.add(dir, 0o040755, nil)
	}
	archive.addFile("bin/busybox", busybox)
	archive.addFile("bin/workload", workload)
	var order []string
	for i, module := range modules {
		name := fmt.Sprintf("%02d-%s", i, filepath.Base(module))
		data, err := os.ReadFile(module)
		if err == nil {
			data, err = stripModule(data)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", module, err)
		}
		archive.add("modules/"+name, 0o100644, data)
		order = append(order, name)
	}
	archive.add("modules/order", 0o100644, []byte(strings.Join(order, "\n")+"\n"))
	archive.add("init", 0o100755, initScript)
	archive.add("TRAILER!!!", 0, nil)
	return errors.Join(archive.err, buffer.Flush())
}

// cpio writes an archive in the "newc" format, as specified in the kernel's
// Documentation/driver-api/early-userspace/buffer-format.rst.
type cpio struct {
	out   io.Writer
	inode int
	err   error // sticky; add does nothing once it is set
}

func (c *cpio) addFile(name, path string) {
	data, err := os.ReadFile(path)
	if err != nil {
		c.err = errors.Join(c.err, err)
		return
	}
	c.add(name, 0o100755, data)
}

// addTree adds files and their parent directories. files maps archive paths to host paths.
func (c *cpio) addTree(files map[string]string) {
	added := map[string]bool{".": true}
	var dir func(string)
	dir = func(name string) {
		if !added[name] {
			added[name] = true
			dir(filepath.Dir(name))
			c.add(name, 0o040755, nil)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(files)) {
		dir(filepath.Dir(name))
		c.addFile(name, files[name])
	}
}

func (c *cpio) add(name string, mode uint32, data []byte) {
	if c.err != nil {
		return
	}
	c.inode++
	header := fmt.Sprintf("070701%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x%08x",
		c.inode, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(name)+1, 0)
	c.write([]byte(header + name + "\x00"))
	c.write(data)
}

// write writes data padded to a multiple of four bytes, as the format requires for both the header
// with its name and the file content.
func (c *cpio) write(data []byte) {
	pad := make([]byte, (4-len(data)%4)%4)
	_, err := c.out.Write(append(data[:len(data):len(data)], pad...))
	c.err = errors.Join(c.err, err)
}

// agentPath is the path of the QEMU guest agent inside the guest.
const agentPath = "usr/sbin/qemu-ga"

// fetchAgent fetches Debian's qemu-guest-agent. Its shared libraries are present on this host as
// dependencies of the QEMU package.
func fetchAgent(ctx context.Context, dir string) (map[string]string, error) {
	return fetchProgram(ctx, dir, "qemu-guest-agent", agentPath)
}

// fetchProgram downloads the Debian package name and extracts the program at path. It returns a map
// from guest paths to host paths for the program and its shared libraries, which must be installed
// on this host.
func fetchProgram(ctx context.Context, dir, name, path string) (map[string]string, error) {
	if err := run(ctx, "", nil, "mkdir", "-p", dir); err != nil {
		return nil, err
	}
	if err := run(ctx, dir, nil, "apt-get", "download", "-q", name); err != nil {
		return nil, err
	}
	debs, err := filepath.Glob(filepath.Join(dir, "*.deb"))
	if err != nil || len(debs) != 1 {
		return nil, fmt.Errorf("download %s: %d packages arrived: %w", name, len(debs), err)
	}
	root := filepath.Join(dir, "root")
	if err := run(ctx, "", nil, "dpkg-deb", "-x", debs[0], root); err != nil {
		return nil, err
	}
	program := filepath.Join(root, path)
	out, err := output(ctx, "", nil, "ldd", program)
	if err != nil {
		return nil, err
	}
	files := map[string]string{path: program}
	for _, line := range strings.Split(string(out), "\n") {
		if strings.Contains(line, "not found") {
			return nil, fmt.Errorf("%s needs a library that is not here: %s", name, strings.TrimSpace(line))
		}
		for _, field := range strings.Fields(line) {
			if strings.HasPrefix(field, "/") {
				files[field[1:]] = field
				break
			}
		}
	}
	return files, nil
}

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
	if err := buildProgram(ctx, "burden", burden); err != nil {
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
