package disk

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestReflinkLocksTheSourceForOneStepAtATime(t *testing.T) {
	const size = 5*reflinkStep + 512
	source := fileWithData(t, filepath.Join(t.TempDir(), "source"), size, 1, 4<<10, reflinkStep+8<<10, size-1)
	ignoreProgress := func(int64, int64) {}

	var steps [][2]int64
	end, err := reflinkInSteps(t.Context(), source, size, ignoreProgress, func(off, length int64) error {
		steps = append(steps, [2]int64{off, length})
		return nil
	})
	if want := [][2]int64{{0, reflinkStep}, {reflinkStep, reflinkStep}, {5 * reflinkStep, 512}}; !slices.Equal(steps, want) || end != size || err != nil {
		t.Errorf("the steps are %v, want %v; they end at %d with %v", steps, want, end, err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	end, err = reflinkInSteps(ctx, source, size, ignoreProgress, func(_, _ int64) error {
		cancel()
		return nil
	})
	if end != reflinkStep || !errors.Is(err, context.Canceled) {
		t.Errorf("a cancelled reflink ends at %d with %v", end, err)
	}

	end, err = reflinkInSteps(t.Context(), source, size, ignoreProgress, func(off, _ int64) error {
		if off > 0 {
			return os.ErrInvalid
		}
		return nil
	})
	if end != reflinkStep || !errors.Is(err, os.ErrInvalid) {
		t.Errorf("a reflink whose second step fails ends at %d with %v", end, err)
	}
}
