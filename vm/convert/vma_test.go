package convert

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"testing"

	"vmctl/vm/convert/vmatest"
)

// fixedDisk is an in-memory disk that does not grow.
type fixedDisk []byte

func (f fixedDisk) WriteAt(p []byte, off int64) (int, error) {
	if off+int64(len(p)) > int64(len(f)) {
		return 0, io.ErrShortWrite
	}
	return copy(f[off:], p), nil
}

func TestVMARestore(t *testing.T) {
	one, two := make([]byte, 70*vmaClusterSize+1536), make([]byte, 3*vmaClusterSize)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(one[5*vmaBlockSize : 6*vmaClusterSize])
	copy(one[len(one)-5:], "ended")
	copy(two[vmaClusterSize:], "second")
	file := vmatest.BuildBackup("name: web\n", []string{"drive-scsi0", "drive-virtio1"}, [][]byte{one, two})
	restore := func(file []byte) (a, b fixedDisk, err error) {
		a, b = make(fixedDisk, len(one)), make(fixedDisk, len(two))
		backup, err := NewVMAReader(bytes.NewReader(file))
		if err != nil {
			return a, b, err
		}
		if len(backup.Disks) != 2 || backup.Disks[0].Size != int64(len(one)) || string(backup.Config) != "name: web\n" {
			t.Errorf("the backup has disks %+v and config %q", backup.Disks, backup.Config)
		}
		return a, b, backup.RestoreDisks(t.Context(), func(name string) io.WriterAt {
			return map[string]io.WriterAt{"drive-scsi0": a, "drive-virtio1": b}[name]
		}, func(int64) {})
	}
	if a, b, err := restore(file); err != nil || !bytes.Equal(a, one) || !bytes.Equal(b, two) {
		t.Errorf("the restored disks differ from the backup: %v", err)
	}
	for _, cut := range []int{9, 100, 12300, 13000, len(file) / 2, len(file) - 1, len(file) - 512*3} {
		if _, _, err := restore(file[:cut]); !errors.Is(err, errVMADamaged) {
			t.Errorf("truncated after %d of %d bytes: %v", cut, len(file), err)
		}
	}
	for _, at := range []int{20, 5000, len(file) - 600} { // the last offset may hit a header or data; neither may panic
		bad := bytes.Clone(file)
		bad[at] ^= 0xff
		if _, _, err := restore(bad); at < 12288 && !errors.Is(err, errVMADamaged) {
			t.Errorf("corrupt byte at %d: %v", at, err)
		}
	}
	if _, _, err := restore([]byte("something else, which is no backup")); !errors.Is(err, errNotVMA) {
		t.Error(err)
	}
}
