package native

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"vmctl/store/needtest"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func damage(t *testing.T, path string, offset int64) {
	file, err := os.OpenFile(path, os.O_WRONLY, 0)
	must(t, err)
	defer file.Close()

	_, err = file.WriteAt([]byte("old!"), offset)
	must(t, err)
}

// TestCheck proves that the guest notices one wrong word, also after it has worked on.
func TestCheck(t *testing.T) {
	t.Run("virtio", func(t *testing.T) { testCheck(t, Plain) })
	t.Run("SATA", func(t *testing.T) { testCheck(t, PlainSATA) })
}

func testCheck(t *testing.T, plain func(kernel, image, dir string) (Guest, []string)) {
	needtest.QEMU(t)
	needtest.Programs(t, "gcc")
	ctx := t.Context()
	dir := t.TempDir()

	kernel, err := Build(ctx, dir)
	must(t, err)
	image := filepath.Join(dir, "disk")
	must(t, os.WriteFile(image, nil, 0o600))
	must(t, os.Truncate(image, ChurnDiskSize))

	guest, command := plain(kernel, image, dir)
	qemu := exec.CommandContext(ctx, command[0], command[1:]...)
	qemu.Stderr = os.Stderr
	must(t, qemu.Start())
	t.Cleanup(func() { _ = qemu.Wait() })

	expect := func(want error) {
		t.Helper()
		must(t, guest.Churn(ctx, 2*pageSize, 100<<20))
		must(t, guest.AwaitChurn(ctx))
		got := guest.Check(ctx)
		if !errors.Is(got, want) {
			t.Fatalf("got %v, want %v", got, want)
		}
	}

	expect(nil)
	damage(t, image, ChurnDiskSize-sectorSize)
	expect(ErrWrongDisk)
	damage(t, guest.RAMFile, AreaStart+pageSize-4)
	expect(ErrWrongMemory)
}
