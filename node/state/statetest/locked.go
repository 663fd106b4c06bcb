package statetest

import (
	"errors"
	"os"
	"os/exec"
	"sync"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// LockDir covers dir with a real fscrypt directory whose key is absent, until unlock is called.
func LockDir(t *testing.T, dir string) (unlock func()) {
	t.Helper()
	const script = `cd "$0"; truncate -s 4M image; mkfs.ext4 -q -b 4096 -O encrypt,^has_journal image
		mkdir root; mount -o loop image root; mkdir root/vault; mount --bind root/vault "$1"; umount root`
	if out, err := exec.Command("sh", "-ec", script, t.TempDir(), dir).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	unlock = sync.OnceFunc(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	t.Cleanup(unlock)
	vault, err := os.Open(dir)
	policy := unix.FscryptPolicyV1{Contents_encryption_mode: unix.FSCRYPT_MODE_AES_256_XTS, Filenames_encryption_mode: unix.FSCRYPT_MODE_AES_256_CTS}
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, vault.Fd(), unix.FS_IOC_SET_ENCRYPTION_POLICY, uintptr(unsafe.Pointer(&policy)))
	if err := errors.Join(err, vault.Close()); err != nil || errno != 0 {
		t.Fatalf("encrypt %s: %v, %v", dir, err, errno)
	}
	return unlock
}
