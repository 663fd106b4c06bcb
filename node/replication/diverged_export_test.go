package replication

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestCloneLocksTheReplicaForOneStepAtATime(t *testing.T) {
	source, err := os.Create(filepath.Join(t.TempDir(), "replica"))
	must(t, err)
	defer source.Close()
	for _, off := range []int64{4 * kib, cloneStep + 8*kib, 5*cloneStep + 511} {
		_, err = source.WriteAt([]byte{1}, off)
		must(t, err)
	}

	var steps [][2]int64
	must(t, cloneInSteps(t.Context(), source, ignoreProgress, func(off, length int64) error {
		steps = append(steps, [2]int64{off, length})
		return nil
	}))
	if want := [][2]int64{{0, cloneStep}, {cloneStep, cloneStep}, {5 * cloneStep, 512}}; !slices.Equal(steps, want) {
		t.Errorf("the steps are %v, want %v", steps, want)
	}

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	count := 0
	err = cloneInSteps(ctx, source, ignoreProgress, func(_, _ int64) error {
		count++
		cancel()
		return nil
	})
	if count != 1 || !errors.Is(err, context.Canceled) {
		t.Errorf("a cancelled clone ends after %d steps with %v", count, err)
	}
}

// TestImageOfSeveralSteps uses reflinks if the temporary directory has them.
func TestImageOfSeveralSteps(t *testing.T) {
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
