package testguest

import (
	"bytes"
	"context"
	"crypto/sha256"
	_ "embed"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"

	"golang.org/x/sys/unix"

	"vmctl/packaging/testguest/work"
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
//
// On a busy machine, QEMU raises the timer's interrupts too late for the kernel's check of them, and the
// kernel then routes them another way. A guest under KVM skips that check by itself.
const KernelArgs = "console=ttyS0 quiet no_timer_check mitigations=off cryptomgr.notests ipv6.disable=1 initcall_blacklist=init_kprobe_trace," +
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
	if err := buildProgram(ctx, "workload", workload); err != nil {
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

// buildProgram builds the program of a subdirectory, to run in the guest. A stamp of the commit would outdate the cached image.
func buildProgram(ctx context.Context, name, path string) error {
	return run(ctx, "", []string{"CGO_ENABLED=0"}, "go", "build", "-trimpath", "-buildvcs=false", "-ldflags", "-s -w", "-o", path,
		"vmctl/packaging/testguest/"+name)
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

// diskSize is the size of the disk image in bytes.
const diskSize = 64 << 20

// blockSize is the block size of the disk's file system.
const blockSize = 4096

// createDisk creates the test guest's disk image: an ext4 file system with a preallocated, zeroed
// log file, so that the workload need not write that file at boot. mkfs.ext4 would turn a file of
// zeroes into a sparse file. createDisk therefore fills the file with a pattern, and zeroes those
// blocks in the image afterwards.
func createDisk(ctx context.Context, dir, disk string) error {
	pattern := bytes.Repeat([]byte("a block of log! "), blockSize/16)
	if err := errors.Join(os.Mkdir(dir, 0o755),
		os.WriteFile(filepath.Join(dir, WorkloadLogFileName), bytes.Repeat(pattern, work.DiskLogBytes/blockSize), 0o644),
		os.WriteFile(disk, nil, 0o644), os.Truncate(disk, diskSize)); err != nil {
		return err
	}
	options := "lazy_itable_init=0,lazy_journal_init=0"
	if err := run(ctx, "", nil, "mkfs.ext4", "-q", "-F", "-b", fmt.Sprint(blockSize), "-E", options, "-d", dir, disk); err != nil {
		return err
	}
	return punchMatchingBlocks(disk, pattern, work.DiskLogBytes/blockSize)
}

// punchMatchingBlocks punches a hole for every block of a file that equals pattern. It fails unless
// exactly want blocks match.
func punchMatchingBlocks(path string, pattern []byte, want int) (err error) {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	content, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	found := 0
	for at := 0; at < len(content); at += blockSize {
		if !bytes.Equal(content[at:at+blockSize], pattern) {
			continue
		}
		found++
		if err := unix.Fallocate(int(file.Fd()), unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, int64(at), blockSize); err != nil {
			return fmt.Errorf("empty the log on %s: %w", path, err)
		}
	}
	if found != want {
		return fmt.Errorf("the log on %s has %d blocks, not %d", path, found, want)
	}
	return nil
}

// WorkloadLogFileName is the name of the workload's record log on the guest's first disk.
const WorkloadLogFileName = "log"

// VerifyDisk checks a copy of a raw image of the guest's first disk. After journal replay the file
// system must be clean, and the records in the workload's log must form an unbroken hash chain. It
// returns a human-readable summary.
func VerifyDisk(ctx context.Context, imagePath string) (summary string, err error) {
	dir, err := os.MkdirTemp("", "verify-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(dir)
	disk, log := filepath.Join(dir, "disk"), filepath.Join(dir, "log")
	if err := run(ctx, "", nil, "cp", "--sparse=always", imagePath, disk); err != nil {
		return "", err
	}
	if err := CheckFileSystem(ctx, disk); err != nil {
		return "", fmt.Errorf("%s: %w", imagePath, err)
	}
	if err := run(ctx, "", nil, "debugfs", "-R", "dump /"+WorkloadLogFileName+" "+log, disk); err != nil {
		return "", err
	}
	found, err := VerifyWorkloadLog(ctx, log)
	if err != nil {
		return "", fmt.Errorf("%s: %w", imagePath, err)
	}
	return "file system clean, " + found, nil
}

// CheckFileSystem replays the journal of an ext4 image, in place, and fails unless the file system is
// then clean.
func CheckFileSystem(ctx context.Context, disk string) error {
	// Exit status 1 means that e2fsck changed the file system, here by replaying the journal.
	if out, err := exec.CommandContext(ctx, "e2fsck", "-y", "-E", "journal_only", disk).CombinedOutput(); err != nil {
		if exit, ok := err.(*exec.ExitError); !ok || exit.ExitCode() != 1 {
			return fmt.Errorf("replay the journal: %w: %s", err, out)
		}
	}
	if out, err := exec.CommandContext(ctx, "e2fsck", "-fn", disk).CombinedOutput(); err != nil {
		return fmt.Errorf("the file system is not clean: %w: %s", err, out)
	}
	return nil
}

// VerifyWorkloadLog checks that the records in a workload log form an unbroken chain, and returns a
// human-readable summary. The log is a file or the raw image of an additional disk.
func VerifyWorkloadLog(_ context.Context, logPath string) (summary string, err error) {
	file, err := os.Open(logPath)
	if err != nil {
		return "", fmt.Errorf("there is no log of the workload: %w", err)
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, work.DiskLogBytes)) // the disk may be large
	if err != nil {
		return "", fmt.Errorf("read the log of the workload: %w", err)
	}
	history, err := work.ValidateDiskLog(content)
	if err != nil {
		return "", fmt.Errorf("%s: %w", logPath, err)
	}
	if history.Records == 0 {
		return "", fmt.Errorf("%s: the log is empty", logPath)
	}
	return fmt.Sprintf("%d records unbroken up to record %d (counter %d, boot %d)",
		history.Records, history.Last.Sequence, history.Last.WorkloadSteps, history.Last.BootNumber), nil
}
