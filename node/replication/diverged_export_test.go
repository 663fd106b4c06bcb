package replication

import (
	"os"
	"path/filepath"
	"testing"
)

// TestImageOfSeveralSteps uses reflinks if the temporary directory has them.
func TestImageOfSeveralSteps(t *testing.T) {
	const cloneStep = 32 << 20
	dir := t.TempDir()
	source, err := os.Create(filepath.Join(dir, "replica"))
	must(t, err)
	defer source.Close()
	for _, off := range []int64{4 * kib, cloneStep - 2, 2*cloneStep + 511} {
		_, err = source.WriteAt([]byte("data"), off)
		must(t, err)
	}

	image := filepath.Join(dir, "image")
	must(t, buildImage(t.Context(), nil, source.Name(), image, ignoreProgress))
	want, err := os.ReadFile(source.Name())
	must(t, err)
	wantContent(t, image, want)
}
