package node_test

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/api"
)

// newSparseImage creates an image with random data at both ends and a hole in between.
func newSparseImage(t *testing.T, size int64) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "image")
	file, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	data := make([]byte, 1<<20)
	random := rand.NewChaCha8([32]byte{1})
	for _, at := range []int64{0, size - int64(len(data))} {
		_, _ = random.Read(data)
		if _, err := file.WriteAt(data, at); err != nil {
			t.Fatal(err)
		}
	}
	return path
}

// createStoppedGuest creates a guest with one qcow2 and one raw copy of image. extraSpec is
// appended to its spec.
func (a *agent) createStoppedGuest(t *testing.T, name, image, extraSpec string) api.VM {
	t.Helper()
	spec := fmt.Appendf(nil, "{name: %s, memory: 64M, disks: [{name: q, image: %s, format: qcow2}, {name: r, image: %s, format: raw}]%s}",
		name, image, image, extraSpec)
	v, err := a.Create(t.Context(), spec)
	if err != nil {
		t.Fatal(err)
	}
	return v
}
