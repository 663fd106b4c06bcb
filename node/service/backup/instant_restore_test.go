package backup

import (
	"errors"
	"testing"
	"testing/synctest"
)

func TestProtectionIsRetriedWhileANodeIsAway(t *testing.T) {
	for name, test := range map[string]struct{ leaves, returns, want int }{ // as numbers of attempts
		"no node is away":                  {0, 0, 1},
		"a node returns during an attempt": {0, 1, 2},
		"a node leaves during an attempt":  {1, 3, 4},
		"a node stays away":                {0, 1000, protectAttempts},
	} {
		synctest.Test(t, func(t *testing.T) {
			attempts, refusal := 0, errors.New("no node can take it")
			isNodeAway := func() bool { return attempts >= test.leaves && attempts < test.returns }
			err := retryWhile(t.Context(), isNodeAway, func() error { attempts++; return refusal })
			if !errors.Is(err, refusal) || attempts != test.want {
				t.Errorf("%s: %v after %d attempts, want the refusal after %d", name, err, attempts, test.want)
			}
		})
	}
}
