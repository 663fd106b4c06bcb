package testguest

import (
	"context"
	"crypto/sha256"
	_ "embed"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// Image holds the paths of a bootable guest: the kernel, the initramfs, a variant of the initramfs
// with the guest agent, and an ext4 disk image with an empty workload log. Each guest must use its
// own copy of the disk image.
type Image struct {
	Kernel, Initrd, GuestAgentInitrd, BaseDiskImage string
}

// KernelArgs is the start of the guest's kernel command line; tests append their own arguments.
//
// Skipping the crypto self-tests and the speculation mitigations, which an emulated CPU does not
// need, shortens the boot by a quarter. Another tenth is saved by skipping the slowest unused
// initcalls: kprobes, the KDF self-test, CUBIC congestion control, the slab and hugetlb sysfs
// files, certificates and encrypted keys.
const KernelArgs = "console=ttyS0 quiet mitigations=off cryptomgr.notests ipv6.disable=1 initcall_blacklist=init_kprobe_trace," +
	"crypto_kdf108_init,cubictcp_register,slab_sysfs_init,hugetlb_init,memory_tier_init,load_system_certificate_list,init_encrypted"

//go:embed init.sh
var initScript []byte

// busybox is the binary installed by Debian's busybox-static package.
const busybox = "/bin/busybox"

// recipeVersion is part of the cache key. Increment it whenever the build procedure changes, so
// that stale images are not reused.
const recipeVersion = "8"

// Build returns the guest image from cacheDir, building it if necessary. The working directory must
// be inside the vmctl module, from which the workload is compiled.
func Build(ctx context.Context, cacheDir string) (Image, error) {
	if err := os.MkdirAll(cacheDir, 0o755); err != nil {
		return Image{}, fmt.Errorf("build the test guest: %w", err)
	}
	unlock, err := lock(filepath.Join(cacheDir, "lock"))
	if err != nil {
		return Image{}, fmt.Errorf("build the test guest: %w", err)
	}
	defer unlock()
	if err := removeStaleWorkDirs(cacheDir); err != nil {
		return Image{}, fmt.Errorf("build the test guest: %w", err)
	}
	work, err := os.MkdirTemp(cacheDir, "work-")
	if err != nil {
		return Image{}, fmt.Errorf("build the test guest: %w", err)
	}
	defer os.RemoveAll(work)
	workload := filepath.Join(work, "workload")
	if err := run(ctx, "", []string{"CGO_ENABLED=0"}, "go", "build", "-trimpath", "-ldflags", "-s -w", "-o", workload, "vmctl/packaging/testguest/workload"); err != nil {
		return Image{}, fmt.Errorf("build the workload: %w", err)
	}
	key, err := cacheKey(workload, busybox)
	if err != nil {
		return Image{}, fmt.Errorf("build the test guest: %w", err)
	}
	dir := filepath.Join(cacheDir, key)
	image := imageIn(dir)
	if _, err := os.Stat(dir); err == nil {
		return image, nil
	}
	staged := filepath.Join(work, "image")
	if err := assemble(ctx, work, staged, workload); err != nil {
		return Image{}, fmt.Errorf("build the test guest: %w", err)
	}
	return image, os.Rename(staged, dir)
}

func imageIn(dir string) Image {
	return Image{
		Kernel: filepath.Join(dir, "kernel"), Initrd: filepath.Join(dir, "initrd"),
		GuestAgentInitrd: filepath.Join(dir, "initrd.agent"), BaseDiskImage: filepath.Join(dir, "disk.raw"),
	}
}

// removeStaleWorkDirs removes the work directories of builders that were killed. The caller must
// hold the cache lock, which ensures that none of them is in use.
func removeStaleWorkDirs(cacheDir string) error {
	stale, err := filepath.Glob(filepath.Join(cacheDir, "work-*"))
	for _, dir := range stale {
		err = errors.Join(err, os.RemoveAll(dir))
	}
	return err
}

// cacheKey hashes the inputs of an image. The kernel version is omitted, because looking it up
// would require the apt package lists on every call.
func cacheKey(files ...string) (string, error) {
	hash := sha256.New()
	hash.Write([]byte(recipeVersion))
	hash.Write(initScript)
	for _, path := range files {
		data, err := os.ReadFile(path)
		if err != nil {
			return "", err
		}
		sum := sha256.Sum256(data)
		hash.Write(sum[:])
	}
	return hex.EncodeToString(hash.Sum(nil)[:8]), nil
}

// assemble builds the image's files in dir, using work for downloads.
func assemble(ctx context.Context, work, dir, workload string) error {
	if err := os.Mkdir(dir, 0o755); err != nil {
		return err
	}
	kernel, err := fetchKernel(ctx, filepath.Join(work, "kernel"))
	if err != nil {
		return err
	}
	image := imageIn(dir)
	if err := unpackKernel(ctx, kernel.image, image.Kernel); err != nil {
		return err
	}
	agent, err := fetchAgent(ctx, filepath.Join(work, "agent"))
	if err != nil {
		return err
	}
	if err := writeInitrd(image.Initrd, kernel.modules, workload); err != nil {
		return fmt.Errorf("write the initramfs: %w", err)
	}
	if err := image.WriteExtendedInitrd(image.GuestAgentInitrd, agent); err != nil {
		return err
	}
	return createDisk(ctx, filepath.Join(work, "files"), image.BaseDiskImage)
}

// lock takes an exclusive file lock on path, waiting for any other builder to release it.
func lock(path string) (unlock func(), err error) {
	file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o644)
	if err != nil {
		return nil, err
	}
	if err := unix.Flock(int(file.Fd()), unix.LOCK_EX); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return func() { file.Close() }, nil
}

func run(ctx context.Context, dir string, env []string, name string, args ...string) error {
	_, err := output(ctx, dir, env, name, args...)
	return err
}

func output(ctx context.Context, dir string, env []string, name string, args ...string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), env...)
	out, err := cmd.Output()
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		err = fmt.Errorf("%s %v: %w: %s", name, args, err, exit.Stderr)
	}
	return out, err
}
