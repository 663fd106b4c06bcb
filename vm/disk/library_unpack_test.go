package disk

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"testing/iotest"
)

// TestWriteSparseFileKeepsTrailingZeros checks that a file that ends in zeros, as every tar archive
// does, keeps its length.
func TestWriteSparseFileKeepsTrailingZeros(t *testing.T) {
	path, content := filepath.Join(t.TempDir(), "image"), append([]byte{1}, make([]byte, 100<<10)...)
	if err := writeSparseFile(t.Context(), iotest.DataErrReader(bytes.NewReader(content)), path); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(path); !bytes.Equal(got, content) {
		t.Errorf("%d bytes, %v", len(got), err)
	}
}
