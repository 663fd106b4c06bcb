package node

import (
	"errors"
	"sync"

	"vmctl/node/api"
	"vmctl/snapshot/memory"
	"vmctl/vm/uffd"
)

// dirtyTrackingSelector returns a function that selects the dirty page tracking mode for the
// dirty-tracking setting. An error from that function selects hashing.
func dirtyTrackingSelector(setting string) (func() (uffd.Mode, error), error) {
	switch setting {
	case "", "auto":
		return uffd.SupportedMode, nil
	case string(uffd.Sync):
		return sync.OnceValues(func() (uffd.Mode, error) {
			if err := uffd.SelfTest(uffd.Sync); err != nil {
				return "", err
			}
			return uffd.Sync, nil
		}), nil
	case memory.Hashing:
		return func() (uffd.Mode, error) { return "", errors.New("the dirty-tracking setting selects hashing") }, nil
	}
	return nil, api.Errorf(api.Usage, "--dirty-tracking %q: use auto, %s or %s", setting, uffd.Sync, memory.Hashing)
}
