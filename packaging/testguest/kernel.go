package testguest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
)

// kernel holds Debian's cloud kernel and the modules that the guest loads.
type kernel struct {
	image   string
	modules []string // paths, in load order
}

// moduleNames lists the modules that the guest needs. moduleFiles resolves their dependencies.
var moduleNames = []string{
	"virtio_pci", "virtio_blk", "virtio_net", "virtio_console", "virtio_rng", "pvpanic-pci", "ext4", "button", "evdev", "softdog", "virtio_balloon",
}

// fetchKernel downloads and extracts the kernel that the linux-image-cloud-amd64 metapackage
// selects.
func fetchKernel(ctx context.Context, dir string) (k kernel, err error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return k, err
	}
	name, err := kernelPackage(ctx)
	if err != nil {
		return k, err
	}
	if err := run(ctx, dir, nil, "apt-get", "download", "-q", name); err != nil {
		return k, err
	}
	debs, err := filepath.Glob(filepath.Join(dir, "*.deb"))
	if err != nil || len(debs) != 1 {
		return k, fmt.Errorf("download %s: %d packages arrived: %w", name, len(debs), err)
	}
	root := filepath.Join(dir, "root")
	if err := run(ctx, "", nil, "dpkg-deb", "-x", debs[0], root); err != nil {
		return k, err
	}
	version := strings.TrimPrefix(name, "linux-image-")
	k.image = filepath.Join(root, "boot", "vmlinuz-"+version)
	if err := run(ctx, "", nil, "depmod", "-b", root, version); err != nil {
		return k, err
	}
	k.modules, err = moduleFiles(ctx, root, version)
	return k, err
}

// kernelPackage returns the name of the package that linux-image-cloud-amd64 depends on. If the
// lookup fails it runs apt-get update and retries, because a new machine has no package lists.
func kernelPackage(ctx context.Context) (string, error) {
	for _, update := range []bool{false, true} {
		if update {
			if err := run(ctx, "", nil, "apt-get", "update", "-q"); err != nil {
				return "", err
			}
		}
		out, err := output(ctx, "", nil, "apt-cache", "depends", "--important", "linux-image-cloud-amd64")
		if err != nil && update {
			return "", err
		}
		for _, field := range strings.Fields(string(out)) {
			if strings.HasPrefix(field, "linux-image-") && strings.HasSuffix(field, "-cloud-amd64") && field != "linux-image-cloud-amd64" {
				return field, nil
			}
		}
	}
	return "", errors.New("package linux-image-cloud-amd64 is not in the package lists")
}

// moduleFiles returns the paths of the modules, each after its dependencies. Modules built into the
// kernel have no file.
func moduleFiles(ctx context.Context, root, version string) (files []string, err error) {
	seen := map[string]bool{}
	for _, module := range moduleNames {
		out, err := output(ctx, "", nil, "modprobe", "-d", root, "-S", version, "--show-depends", module)
		if err != nil {
			return nil, fmt.Errorf("find module %s: %w", module, err)
		}
		for _, line := range strings.Split(string(out), "\n") {
			if fields := strings.Fields(line); len(fields) > 1 && fields[0] == "insmod" && !seen[fields[1]] {
				seen[fields[1]] = true
				files = append(files, fields[1])
			}
		}
	}
	return files, nil
}
